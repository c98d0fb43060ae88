"""`blockstore bucket`: the command group for buckets."""

from __future__ import annotations

import click

from blockstore_cli.output import print_result
from blockstore_cli.settings import CommandGroup, example
from blockstore_cli.volumes.common_commands import add_volume_commands, create_volume, new_volume_options
from blockstore_cli.volumes.expiry import expire, rules
from blockstore_cli.volumes.kinds import BUCKET
from blockstore_cli.volumes.log_deletes import build_log_deletes
from blockstore_cli.volumes.versioning import legal_hold, lock, retain, versioning


@click.group(cls=CommandGroup)
def bucket() -> None:
    """Manage buckets, which hold objects."""


@bucket.command("create", epilog=example("blockstore bucket create photos --policy 'ec(4,2)'"))
@click.argument("name")
@new_volume_options
def create(name: str, policy: str, durability: str | None, exist_ok: bool) -> None:
    """Create a bucket.

    If --store is a missing or empty directory, an embedded store is created there first.
    """
    volume = create_volume(BUCKET, name, policy=policy, durability=durability, exist_ok=exist_ok)
    print_result(
        {"name": volume.name, "policy": volume.policy},
        f"Bucket {volume.name} is ready, with storage policy {volume.policy}.",
    )


bucket.add_command(build_log_deletes("bucket", "objects"))
bucket.add_command(expire)
bucket.add_command(rules)
bucket.add_command(versioning)
bucket.add_command(lock)
bucket.add_command(retain)
bucket.add_command(legal_hold)
add_volume_commands(bucket, BUCKET)
