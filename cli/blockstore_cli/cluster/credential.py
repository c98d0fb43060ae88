"""The `blockstore credential` commands for managing certificates and S3 access keys."""

from __future__ import annotations

import shlex
from contextlib import suppress
from pathlib import Path

import click

import blockstore
from blockstore.api.internal import run_on_store
from blockstore.client.management.scopes import fetch_scope_warnings
from blockstore.config import OPERATION_SECONDS
from blockstore.daemon.setup.admin_recovery import recover_admin
from blockstore.daemon.setup.node_directory import NodeDirectory
from blockstore_cli.cluster.access_key import (
    describe_scope,
    format_exports,
    read_supplied_secret,
    report_key,
    secret_file_option,
    split_scope,
)
from blockstore_cli.cluster.credential_list import list_credentials
from blockstore_cli.cluster.rotation import describe_expiry, rotate
from blockstore_cli.output import confirm, print_notice, print_result
from blockstore_cli.quantities import DURATION
from blockstore_cli.settings import CommandGroup, LocalCommand, example, settings


@click.group(cls=CommandGroup)
def credential() -> None:
    """Manage credentials and S3 access keys."""


credential.add_command(list_credentials)
credential.add_command(rotate)

_VOLUME_HELP = (
    "Limit the certificate to this volume, or to all names that begin like a PATTERN that ends in *. ROLE "
    "lowers the role for these volumes. Can be repeated."
)


@credential.command(
    "create",
    epilog=example(
        "blockstore credential create trainer --role read --out trainer.pem",
        "blockstore credential create vision --role write --volume 'vision-*' --volume imagenet:read",
        "blockstore credential create contractor --role read --s3 --bucket photos --expires 30d",
        "blockstore credential create s3-gateway --role write --gateway",
        "blockstore credential create node-2 --role join",
        "blockstore credential create photos-app --role edit --s3 --bucket photos",
        "blockstore credential create user-7 --role edit --s3 --bucket photos/users/7/",
        "blockstore credential create minioadmin --role write --s3 --secret-file secret.txt",
        "blockstore credential create nbd-gateway --role edit --host nbd.example.org --host 10.0.0.5",
    ),
)
@click.argument("name")
@click.option(
    "--role",
    type=click.Choice(["read", "edit", "write", "admin", "mirror", "join"]),
    required=True,
    help=(
        "Permissions to grant. `read` can only read. `edit` can also change and delete data, and suits "
        "applications. `write` can also delete snapshots and whole volumes. `admin` can also manage "
        "nodes and credentials. `mirror` lets another cluster copy volumes, but not change them. `join` "
        "lets one machine join the cluster, and expires after one hour."
    ),
)
@click.option(
    "--out", type=click.Path(path_type=Path), help="File to write the credential to. Defaults to NAME.pem."
)
@click.option(
    "--s3", is_flag=True, help="Create an S3 access key with the key ID NAME, and print its secret."
)
@secret_file_option
@click.option(
    "--bucket",
    "buckets",
    multiple=True,
    metavar="BUCKET[/PREFIX]",
    help=(
        "Limit the access key to this bucket, or to the names in it that begin with PREFIX, which must end "
        "with / or *. Requires --s3. Can be repeated."
    ),
)
@click.option(
    "--tree",
    "trees",
    multiple=True,
    help="Like --bucket, for a file tree. The key can read all of its files in the web UI.",
)
@click.option(
    "--expires", type=DURATION, help="Revoke it after this time, such as 30d, unless it is rotated."
)
@click.option("--gateway", is_flag=True, help="Allow reading the secrets of access keys, for `s3 serve`.")
@click.option("--volume", "volumes", multiple=True, metavar="PATTERN[:ROLE]", help=_VOLUME_HELP)
@click.option(
    "--host",
    "hosts",
    multiple=True,
    help="Host name or IP address to put in the certificate, for `nbd serve --tls`. Can be repeated.",
)
@click.option(
    "--nodes",
    type=int,
    default=1,
    metavar="N",
    help="With --role join, admit this many nodes on one machine, for `cluster join --per-disk`.",
)
@click.option(
    "--replace",
    multiple=True,
    metavar="NODE|MACHINE",
    help="With --role join, allow `cluster join --replace` for this node or machine. Can be repeated.",
)
def create(
    name: str,
    role: str,
    out: Path | None,
    s3: bool,
    secret_file: str | None,
    buckets: tuple[str, ...],
    trees: tuple[str, ...],
    expires: float | None,
    gateway: bool,
    volumes: tuple[str, ...],
    hosts: tuple[str, ...],
    nodes: int,
    replace: tuple[str, ...],
) -> None:
    """Create a credential or an S3 access key.

    The credential is registered with the cluster and written to a PEM file that only you can read. With --s3,
    the command prints an access key for `blockstore s3 serve` and writes no file. Access keys also work with
    embedded stores and with clusters that do not use TLS.

    With --secret-file, an application can keep its key ID and secret. The secret is not printed, and
    repeating the same command changes nothing.
    """
    if s3 and out is not None:
        raise click.UsageError(
            "--out cannot be combined with --s3. Access keys are printed, not written to a file."
        )
    if (buckets or trees) and not s3:
        option = "--bucket" if buckets else "--tree"
        raise click.UsageError(f"{option} requires --s3. To limit a certificate, use --volume.")
    if gateway and (s3 or volumes):
        raise click.UsageError("--gateway cannot be combined with --s3 or --volume.")
    if volumes and s3:
        raise click.UsageError("--volume cannot be combined with --s3. To limit an access key, use --bucket.")
    if secret_file is not None and not s3:
        raise click.UsageError("--secret-file requires --s3. Only access keys have a secret.")
    if hosts and s3:
        raise click.UsageError("--host cannot be combined with --s3. Only certificates contain host names.")
    if nodes != 1 and (s3 or role != "join"):
        raise click.UsageError("--nodes requires --role join.")
    if replace and (s3 or role != "join"):
        raise click.UsageError("--replace requires --role join.")
    if s3:
        _create_access_key(name, role, buckets, trees, secret_file, expires)
        return
    path = out or Path(f"{name}.pem")
    with settings().open() as store:
        created = store.create_credential(
            name, role, path, volumes=volumes or None, hosts=hosts, nodes=nodes, replace=replace,
            gateway=gateway, expires_in=expires,
        )  # fmt: skip
        if volumes:
            _warn_about_scope(store, name)
    rights = f"the role {created.role}" + (f" for {', '.join(created.volumes)}" if volumes else "")
    message = f"Created credential {created.name} with {rights} in {path}. Keep this file secret."
    message += describe_expiry(created.ends)
    if role == "join":
        message = (
            f"Created credential {created.name}, which lets one machine join within an hour. {path} contains "
            "the new node's private key, so move it to that machine and keep no copy. Then run on that "
            f"machine:\n  blockstore cluster join DIRECTORY --store STORE --credentials {path.name} "
            f"--listen HOST:PORT{' --per-disk --disk DISK...' if nodes > 1 else ''}"
        )
        message += "".join(f" --replace {target}" for target in replace)
    print_result(
        {
            "name": created.name,
            "role": created.role,
            "fingerprint": created.fingerprint,
            "file": str(path),
            "volumes": list(created.volumes),
            "ends": created.ends or None,
        },
        message,
    )


@credential.command("set-scope", epilog=example("blockstore credential set-scope vision --volume 'vision-*'"))
@click.argument("name")
@click.option(
    "--volume", "volumes", multiple=True, required=True, metavar="PATTERN[:ROLE]", help=_VOLUME_HELP
)
def set_scope(name: str, volumes: tuple[str, ...]) -> None:
    """Replace the list of volumes that a certificate may use.

    The change also applies to open connections and mounts. The certificate must have been created with
    --volume.
    """
    with settings().open() as store:
        store.set_credential_scope(name, volumes)
        _warn_about_scope(store, name)
    print_result({"name": name, "volumes": list(volumes)}, f"{name} is limited to {', '.join(volumes)}.")


@credential.command("set-gateway", epilog=example("blockstore credential set-gateway trainer off"))
@click.argument("name")
@click.argument("setting", type=click.Choice(["on", "off"]))
def set_gateway(name: str, setting: str) -> None:
    """Grant or remove a certificate's right to read the secrets of access keys."""
    with settings().open() as store:
        store.set_credential_gateway(name, setting == "on")
        keys = [] if setting == "on" else store.fetched_access_keys(name)
    summary = f"{name} can{'' if setting == 'on' else 'not'} read the secrets of access keys."
    print_result(
        {"name": name, "gateway": setting == "on", "fetched_access_keys": keys},
        "\n".join([summary, *_advise_rotation(keys)]),
    )


def _advise_rotation(keys: list[str]) -> list[str]:
    """Return the lines that name the access keys whose secrets a certificate has fetched."""
    heading = "It knows the secrets of these access keys, which still work. Rotate them:"
    commands = [f"  blockstore credential rotate {shlex.quote(key)} --overlap 0" for key in keys]
    return [heading, *commands] if keys else []


def _warn_about_scope(store: blockstore.Store, name: str) -> None:
    for warning in run_on_store(
        store, lambda opened: fetch_scope_warnings(opened.cluster, name, OPERATION_SECONDS)
    ):
        print_notice(f"warning: {warning}")


def _create_access_key(
    name: str,
    role: str,
    scope: tuple[str, ...],
    trees: tuple[str, ...],
    secret_file: str | None,
    expires: float | None,
) -> None:
    """Create an S3 access key and print client setup instructions, with the secret if it was generated."""
    buckets, prefixes = split_scope(scope)
    secret = None if secret_file is None else read_supplied_secret(secret_file)
    with settings().open(create=True) as store:
        key = store.create_access_key(
            name, role, buckets=buckets, prefixes=prefixes, trees=trees, secret=secret, expires_in=expires
        )
    is_supplied = secret is not None
    rights = f"the role {key.role} for {', '.join(describe_scope(key)) or 'all buckets'}"
    summary = (
        f"Access key {key.name} is ready, with {rights}."
        if is_supplied
        else f"Created access key {key.name} with {rights}. The secret is shown only once."
    ) + describe_expiry(key.ends)
    print_result(
        report_key(key, is_supplied=is_supplied),
        f"{summary} Configure S3 clients with:\n{format_exports(key, is_supplied=is_supplied)}\n  "
        "export AWS_ENDPOINT_URL=http://127.0.0.1:9000  # or where `blockstore s3 serve` listens",
    )


@credential.command("secret", epilog=example("blockstore credential secret photos-app"))
@click.argument("name")
def secret(name: str) -> None:
    """Print the secret of an S3 access key."""
    with settings().open() as store:
        key = store.access_key(name)
    print_result({"name": name, "secret": key.secret}, key.secret)


@credential.command("revoke", epilog=example("blockstore credential revoke trainer --yes"))
@click.argument("name")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
def revoke(name: str, yes: bool) -> None:
    """Revoke a credential or an access key.

    Open connections that use the credential are closed. Gateways reject a revoked access key within a minute.
    If the holder keeps access through another credential or a joined node, the command exits with 65.
    """
    with settings().open() as store:
        confirm(f"Clients that use credential {name!r} will lose access. Revoke it", yes)
        keys, certificates, nodes = store.fetched_access_keys(name), store.issued_certificates(name), []
        store.revoke_credential(name)
        with suppress(blockstore.PermissionDenied):  # The command has revoked its own credential.
            keys, certificates = store.fetched_access_keys(name), store.issued_certificates(name)
            nodes = _fetch_joined_nodes(store, name)
    lines = [f"Revoked credential {name}.", *_advise_rotation(keys)]
    if certificates:
        lines += [
            "Its holder may have these certificates. Revoke or rotate them. If one is yours, rotate it first:"
        ]
        lines += [f"  blockstore credential rotate {shlex.quote(each)} --overlap 0" for each in certificates]
    if nodes:
        lines += [
            "Its file may hold the keys of these nodes, which still work. If it has leaked, remove them:"
        ]
        lines += [f"  blockstore node remove {node}" for node in nodes]
    remaining = {"fetched_access_keys": keys, "issued_certificates": certificates, "nodes": nodes}
    print_result({"revoked": name, **remaining}, "\n".join(lines))
    if any(remaining.values()):
        click.get_current_context().exit(blockstore.PreconditionFailed.exit_code)


def _fetch_joined_nodes(store: blockstore.Store, name: str) -> list[int]:
    """Return the member that last joined with a credential, and the other nodes of its machine."""
    joined = {view.node for view in store.credentials() if view.name == name and view.node}
    members = store.nodes() if joined else []
    machines = {member.machine for member in members if member.node in joined and member.machine}
    return [member.node for member in members if member.node in joined or member.machine in machines]


@credential.command(
    "recover",
    cls=LocalCommand,
    epilog=example("blockstore credential recover /var/lib/blockstore --name admin-2 --out admin-2.pem"),
)
@click.argument("directory", type=click.Path(path_type=Path, file_okay=False))
@click.option("--name", default="admin-2", show_default=True, help="Name of the new credential.")
@click.option(
    "--out", type=click.Path(path_type=Path), help="File to write the credential to. Defaults to NAME.pem."
)
def recover(directory: Path, name: str, out: Path | None) -> None:
    """Create a new admin credential if you have lost all of them.

    DIRECTORY is the directory of a node on this machine, and you need read access to it. That node and enough
    other nodes for a quorum must be running.
    """
    path = out or Path(f"{name}.pem")
    fingerprint = recover_admin(NodeDirectory(directory), name, path)
    print_result(
        {"name": name, "role": "admin", "fingerprint": fingerprint, "file": str(path)},
        f"Created admin credential {name} in {path}. Keep this file secret, and create a spare "
        "credential:\n  blockstore credential create NAME --role admin\nIf the lost credential may be "
        "compromised, revoke it: blockstore credential revoke admin",
    )
