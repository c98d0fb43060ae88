"""`blockstore credential rotate` and `blockstore node rotate-key`."""

from __future__ import annotations

import math
import time
from pathlib import Path

import click

from blockstore.daemon.setup.node_directory import NodeDirectory
from blockstore_cli.cluster.access_key import (
    format_exports,
    read_supplied_secret,
    report_key,
    secret_file_option,
)
from blockstore_cli.output import confirm, print_result
from blockstore_cli.quantities import DURATION, DURATION_OR_NEVER
from blockstore_cli.settings import StoreCommand, example, settings
from blockstore_cli.timestamps import format_timestamp


@click.command(
    "rotate",
    cls=StoreCommand,
    epilog=example(
        "blockstore credential rotate trainer --overlap 7d --out trainer-new.pem",
        "blockstore credential rotate photos-app --overlap 0 --yes",
    ),
)
@click.argument("name")
@click.option(
    "--overlap",
    metavar="DURATION",
    callback=lambda context, option, text: 0.0 if text == "0" else DURATION.convert(text, option, context),
    required=True,
    help="How long the old certificate or secret keeps working, such as 1h or 7d.",
)
@click.option(
    "--out",
    type=click.Path(path_type=Path),
    help="New file to write the certificate to. Defaults to NAME-new.pem.",
)
@click.option(
    "--host",
    "hosts",
    multiple=True,
    help="Host name or IP address to put in the certificate, for `nbd serve --tls`. Can be repeated.",
)
@click.option(
    "--expires",
    type=DURATION_OR_NEVER,
    help="New lifetime, such as 30d, or `never`. By default, the previous lifetime starts again.",
)
@secret_file_option
@click.option("--yes", is_flag=True, help="Do not ask for confirmation if the overlap is 0.")
def rotate(
    name: str,
    overlap: float,
    out: Path | None,
    hosts: tuple[str, ...],
    expires: float | None,
    secret_file: str | None,
    yes: bool,
) -> None:
    """Replace a credential's certificate or an access key's secret.

    The name, role and restrictions stay the same. The old certificate or secret works until the overlap
    ends, and then also stops working on open connections. `credential revoke` ends both the old and the new
    one.
    """
    with settings().open() as store:
        is_key = any(entry.name == name and entry.is_access_key for entry in store.credentials())
        if is_key and (out is not None or hosts):
            raise click.UsageError(f"{name} is an access key, so --out and --host do not apply.")
        if secret_file is not None and not is_key:
            raise click.UsageError(f"There is no access key {name}, so --secret-file does not apply.")
        secret = None if secret_file is None else read_supplied_secret(secret_file)
        if not overlap:
            confirm(f"Clients that use credential {name!r} will lose access immediately. Rotate it", yes)
        if is_key:
            key = store.rotate_access_key(name, overlap=overlap, secret=secret, expires_in=expires)
            ends = min(max((until for _, until in key.previous), default=0.0), key.ends or math.inf)
            report = report_key(key, is_supplied=secret is not None)
            text = (
                f"Rotated access key {name}.{describe_expiry(key.ends)} The old secret "
                f"{_describe_end(ends)}. Configure S3 clients with:\n"
                f"{format_exports(key, is_supplied=secret is not None)}"
            )
        else:
            path = out or Path(f"{name}-new.pem")
            rotated = store.rotate_credential(name, path, overlap=overlap, hosts=hosts, expires_in=expires)
            ends = rotated.overlap_ends
            report = {
                "name": name,
                "role": rotated.role,
                "fingerprint": rotated.fingerprint,
                "file": str(path),
                "ends": rotated.ends or None,
            }
            text = (
                f"Rotated credential {name}.{describe_expiry(rotated.ends)} The new certificate is in "
                f"{path}. Keep this file secret. The old certificate {_describe_end(ends)}."
            )
    print_result({**report, "overlap_ends": ends or None}, text)


def describe_expiry(ends: float) -> str:
    """Return a sentence to append for a credential that expires, or ""."""
    return f" It expires at {format_timestamp(ends)}." if ends else ""


def _describe_end(ends: float) -> str:
    return f"works until {format_timestamp(ends)}" if ends > time.time() else "is no longer valid"


@click.command(
    "rotate-key",
    cls=StoreCommand,
    epilog=example("blockstore node rotate-key /var/lib/blockstore --credentials admin.pem"),
)
@click.argument("directory", type=click.Path(path_type=Path, file_okay=False))
def rotate_key(directory: Path) -> None:
    """Replace a node's certificate and bus key.

    Run this on the node's machine with an admin credential, while all nodes are online. Then restart the
    node: it switches to the new keys, and the cluster stops accepting the old ones. The node stays a member
    and keeps its data. If the command is interrupted, run it again. After it has succeeded, it fails until
    the node has restarted.
    """
    node_file, options = NodeDirectory(directory).read(), settings()
    if options.credentials and not options.store:
        options.store = f"tcp://{node_file.reached.address}"
    with options.open() as store:
        fingerprint = store.rotate_node_key(directory)
    print_result(
        {"node": node_file.node, "fingerprint": fingerprint, "restart_required": True},
        f"All nodes have saved the new key of node {node_file.node}. The old key stays valid until you "
        f"restart the node. Check `blockstore node may-stop {node_file.node}`, then restart it.",
    )
