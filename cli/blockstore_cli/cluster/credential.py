"""`blockstore credential …`: who may speak to a cluster, and what they may do."""

from __future__ import annotations

from pathlib import Path

import click

import blockstore
from blockstore.daemon.setup.new_admin import recover_admin
from blockstore.daemon.setup.node_directory import NodeDirectory
from blockstore_cli.moment import when
from blockstore_cli.output import answer, confirm, table
from blockstore_cli.settings import LocalCommand, Noun, example, settings


@click.group(cls=Noun)
def credential() -> None:
    """Credentials: keys that the cluster lists, each with a role."""


@credential.command(
    "create",
    epilog=example(
        "blockstore credential create trainer --role read --out trainer.pem",
        "blockstore credential create node-2 --role join",
        "blockstore credential create photos-app --role edit --s3 --bucket photos",
        "blockstore credential create door --role edit --host nbd.example.org --host 10.0.0.5",
    ),
)
@click.argument("name")
@click.option(
    "--role",
    type=click.Choice(["read", "edit", "write", "admin", "join"]),
    required=True,
    help="`edit` suits programs: it changes data, and deletes no snapshot, bucket, device or tree. "
    "`join` lets one machine join, within an hour.",
)
@click.option("--out", type=click.Path(path_type=Path), help="Where to write it; NAME.pem if left out.")
@click.option("--s3", is_flag=True, help="Make an access key for S3 clients, and show its secret.")
@click.option("--bucket", "buckets", multiple=True, help="With --s3: open only this bucket. May be repeated.")
@click.option(
    "--host", "hosts", multiple=True, help="For `nbd serve --tls`: its name or address. May be repeated."
)
def create(
    name: str, role: str, out: Path | None, s3: bool, buckets: tuple[str, ...], hosts: tuple[str, ...]
) -> None:
    """Make a key, list it with the cluster, and write it to a file that only you can read.

    With --s3 it is an access key for `blockstore s3 serve`, and no file is written. Embedded stores and plain
    clusters can have those too."""
    if s3 and out is not None:
        raise click.UsageError("An access key is shown, not written to a file; leave out --out.")
    if buckets and not s3:
        raise click.UsageError("Only an access key can be limited to buckets; add --s3.")
    if hosts and s3:
        raise click.UsageError("Only a certificate can name hosts; leave out --s3.")
    if s3:
        _create_access_key(name, role, buckets)
        return
    path = out or Path(f"{name}.pem")
    with settings().open() as store:
        made = store.create_credential(name, role, path, hosts=hosts)
    told = f"Credential {made.name} may {made.role}; its key is in {path}. Keep it secret."
    if role == "join":
        told = (
            f"Credential {made.name} lets one machine join, within an hour. Move {path} there and keep no "
            "copy: it holds that node's key. Then, there:\n"
            f"  blockstore cluster join DIRECTORY --store STORE --credentials {path.name} --listen HOST:PORT"
        )
    answer(
        {"name": made.name, "role": made.role, "fingerprint": made.fingerprint, "file": str(path)},
        told,
    )


def _create_access_key(name: str, role: str, buckets: tuple[str, ...]) -> None:
    with settings().open(create=True) as store:
        key = store.create_access_key(name, role, buckets=buckets)
    answer(
        {"name": key.name, "role": key.role, "buckets": list(key.buckets), "secret": key.secret},
        f"Access key {key.name} may {key.role} {', '.join(key.buckets) or 'all buckets'}. "
        "No command shows its secret again. S3 clients need:\n"
        f"  export AWS_ACCESS_KEY_ID={key.name}\n"
        f"  export AWS_SECRET_ACCESS_KEY={key.secret}\n"
        "  export AWS_ENDPOINT_URL=http://127.0.0.1:9000  # or where `blockstore s3 serve` listens",
    )


@credential.command("list", epilog=example("blockstore credential list"))
def list_credentials() -> None:
    """List the credentials and their roles, and the buckets of access keys."""
    with settings().open() as store:
        found = store.credentials()
    facts = [
        {
            "name": one.name, "role": one.role, "fingerprint": one.fingerprint, "revoked": one.revoked,
            "s3": one.is_access_key, "buckets": list(one.buckets), "state": one.state,
            "ends": one.ends or None, "node": one.node or None,
        }
        for one in found
    ]  # fmt: skip
    rows = [
        (
            one.name, one.role, _state(one), one.fingerprint[:16],
            "access key" if one.is_access_key else "certificate", ",".join(one.buckets) or "(all)",
        )
        for one in found
    ]  # fmt: skip
    head: tuple[str, ...] = ("NAME", "ROLE", "STATE", "FINGERPRINT")
    if any(one.is_access_key for one in found):
        head += ("KIND", "BUCKETS")
    answer({"credentials": facts}, table(head, [row[: len(head)] for row in rows]))


def _state(one: blockstore.CredentialView) -> str:
    if one.state == "used":
        return f"used by node {one.node}"
    return f"valid until {when(one.ends)}" if one.state == "valid" and one.ends else one.state


@credential.command("revoke", epilog=example("blockstore credential revoke trainer --yes"))
@click.argument("name")
@click.option("--yes", is_flag=True, help="Do not ask.")
def revoke(name: str, yes: bool) -> None:
    """Refuse a credential from now on, and close its connections.

    Gateways refuse an access key within a minute."""
    with settings().open() as store:
        confirm(f"Revoke credential {name!r}; whoever uses it is cut off", yes)
        store.revoke_credential(name)
    answer({"revoked": name}, f"Credential {name} is revoked.")


@credential.command(
    "recover",
    cls=LocalCommand,
    epilog=example("blockstore credential recover /var/lib/blockstore --name admin-2 --out admin-2.pem"),
)
@click.argument("directory", type=click.Path(path_type=Path, file_okay=False))
@click.option("--name", default="admin-2", show_default=True, help="What to call it.")
@click.option("--out", type=click.Path(path_type=Path), help="Where to write it; NAME.pem if left out.")
def recover(directory: Path, name: str, out: Path | None) -> None:
    """Make an administrator's key when all others are lost.

    For whoever may read DIRECTORY, that of a node on this machine: its daemon runs, and so do most others."""
    path = out or Path(f"{name}.pem")
    fingerprint = recover_admin(NodeDirectory(directory), name, path)
    answer(
        {"name": name, "role": "admin", "fingerprint": fingerprint, "file": str(path)},
        f"Credential {name} may admin; its key is in {path}. Keep it secret, and make a second one:\n"
        "  blockstore credential create NAME --role admin\n"
        "If somebody may have found the lost key, revoke it: blockstore credential revoke admin",
    )
