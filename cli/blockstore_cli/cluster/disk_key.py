"""The `blockstore disk-key` commands, and the options that encrypt a new node."""

from __future__ import annotations

import os
import shlex
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

import click
import trio

from blockstore.daemon.setup.node_directory import NodeDirectory, refuse_unused_key
from blockstore.errors import InvalidRequest, KeyRefused
from blockstore.formatting import escape_name
from blockstore_cli.output import print_notice, print_result
from blockstore_cli.settings import LocalCommand, example
from blockstore_cli.suggestions import SuggestingGroup
lazy from blockstore.daemon.setup.master_key import (
    MasterKeySource,
    create_key_file,
    find_key_source,
    parse_master_key,
)
lazy from blockstore.daemon.setup.rewrapping import change_master_key
lazy from blockstore.daemon.setup.setup import init_embedded

KEY_INPUT_BYTES_MAX = 4096

_recovery_key_option = click.option(
    "--recovery-key",
    metavar="FILE",
    type=click.Path(path_type=Path, dir_okay=False),
    help="Second key that opens the encrypted files. Keep it off this machine.",
)


def encryption_options[F: Callable[..., None]](command: F) -> F:
    """Add --encrypt and --recovery-key to a command that creates nodes."""
    text = "Encrypt with the key from $BLOCKSTORE_DISK_KEY_FILE or $BLOCKSTORE_DISK_KEY_COMMAND."
    return click.option("--encrypt", is_flag=True, help=text)(_recovery_key_option(command))


def read_master_keys(encrypt: bool, recovery_key: Path | None, paths: Sequence[Path]) -> list[bytes]:
    """Return the keys for a new node in `paths`, or none if it is not to be encrypted."""
    if not encrypt:
        if recovery_key is not None:
            raise click.UsageError("--recovery-key requires --encrypt.")
        refuse_unused_key(paths[0], "Pass --encrypt")
        return []
    if (source := find_key_source()) is None:
        error = KeyRefused("Encryption needs a master key, and none was given.")
        error.next_step = (
            "Run `blockstore disk-key create FILE`, and set BLOCKSTORE_DISK_KEY_FILE to that file."
        )
        raise error
    sources = [source] if recovery_key is None else [source, MasterKeySource(str(recovery_key))]
    keys = [each.read() for each in sources]
    if len(set(keys)) < len(keys):
        raise InvalidRequest("The master key and the recovery key must differ.")
    for each in sources:
        _warn_if_beside_data(each, paths)
    return keys


def _warn_if_beside_data(source: MasterKeySource, paths: Sequence[Path]) -> None:
    def find_device(path: Path) -> int:
        return next(each for each in (path, *path.parents) if os.path.exists(each)).stat().st_dev

    if source.path and find_device(Path(source.path)) in {find_device(path.absolute()) for path in paths}:
        print_notice(
            f"Warning: {escape_name(source.path)} is on the same file system as the data. Anyone who takes "
            "that disk has the key too."
        )


@click.group("disk-key", cls=SuggestingGroup)
def disk_key() -> None:
    """Manage the keys for encryption at rest."""


@disk_key.command("create", cls=LocalCommand, epilog=example("blockstore disk-key create master.key"))
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False))
def create(file: Path) -> None:
    """Write a new master key or recovery key to a private file.

    An existing file is never overwritten. Without a key, an encrypted store is lost.
    """
    create_key_file(file)
    print_result(
        {"file": str(file)},
        f"Wrote a new key to {escape_name(str(file))}. Keep a copy elsewhere, because a lost key cannot be "
        f"recovered. To use it, run:\n  export BLOCKSTORE_DISK_KEY_FILE={shlex.quote(str(file.absolute()))}",
    )


@disk_key.command("init", cls=LocalCommand, epilog=example("blockstore disk-key init ./data"))
@click.argument("directories", nargs=-1, required=True, type=click.Path(path_type=Path, file_okay=False))
@_recovery_key_option
def init(directories: tuple[Path, ...], recovery_key: Path | None) -> None:
    """Create an encrypted embedded store.

    Each directory is one disk. The master key comes from $BLOCKSTORE_DISK_KEY_FILE or
    $BLOCKSTORE_DISK_KEY_COMMAND. For a cluster, use `cluster init --encrypt`.
    """
    paths = [path.absolute() for path in directories]
    if len({path.resolve() for path in paths}) < len(paths):
        raise click.UsageError("A directory is listed twice.")
    init_embedded(paths, read_master_keys(True, recovery_key, paths))
    print_result({"store": str(paths[0])}, f"Created an encrypted store in {escape_name(str(paths[0]))}.")


@disk_key.command(
    "change", cls=LocalCommand, epilog=example("blockstore disk-key change /var/lib/blockstore new.key")
)
@click.argument("directory", type=click.Path(path_type=Path, file_okay=False))
@click.argument("new_key", type=click.Path(dir_okay=False, allow_dash=True))
@click.option("--recovery", is_flag=True, help="Set the recovery key instead of the master key.")
def change(directory: Path, new_key: str, recovery: bool) -> None:
    """Replace the master key of a stopped node or a closed embedded store.

    NEW_KEY is a key file, or - for standard input. The environment must supply the current master key or the
    recovery key. If the command is interrupted, repeat it. Copies of the files still open with the old key.
    """
    if not new_key:
        raise click.UsageError("NEW_KEY must not be empty.")
    master = (
        parse_master_key(sys.stdin.buffer.read(KEY_INPUT_BYTES_MAX), "the key on standard input")
        if new_key == "-"
        else MasterKeySource(new_key).read()
    )
    trio.run(lambda: change_master_key(NodeDirectory(directory), master, is_recovery=recovery))
    kind = "recovery" if recovery else "master"
    print_result(
        {"dir": str(directory), "key": kind}, f"Changed the {kind} key of {escape_name(str(directory))}."
    )
