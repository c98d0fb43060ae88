"""`blockstore mount` and `umount`: mounting a file tree with FUSE."""

from __future__ import annotations

import errno
import os
import subprocess
import sys
from functools import partial
from pathlib import Path
from typing import Any

import click
import trio

import blockstore
from blockstore import aio
from blockstore.errors import InvalidRequest, NotFound, in_use
from blockstore.formatting import escape_name
from blockstore.gateway.fuse.mount_options import FLAGS, READ_ONLY, REMOUNT, parse_flags
from blockstore.gateway.fuse.mount_sync_driver import sync_mount
from blockstore.gateway.fuse.mounting import is_tree_mounted, remount, unmount
from blockstore.gateway.fuse.server import changes_lost, serve
from blockstore_cli.files.transfers import open_async_store
from blockstore_cli.output import print_line, print_notice, print_result
from blockstore_cli.settings import CliSettings, LocalCommand, StoreCommand, example, settings
from blockstore_cli.timestamps import check_unambiguous, parse_times


@click.command(
    cls=StoreCommand,
    epilog=example("blockstore mount home /mnt/home", "blockstore mount home ./monday --at monday"),
)
@click.argument("name", metavar="TREE")
@click.argument("directory", type=click.Path(path_type=Path))
@click.option(
    "--at", metavar="SNAPSHOT", help="Mount a snapshot read-only, selected by name or by date and time."
)
@click.option(
    "--alone", is_flag=True, help="Prevent other mounts from writing, which makes this mount much faster."
)
@click.option(
    "--stored-by-fsync",
    is_flag=True,
    help="Store small changes in batches, which is faster. A closed file is durable only after fsync.",
)
@click.option("--allow-other", is_flag=True, help="Allow access by other users, subject to file permissions.")
@click.option(
    "--export",
    type=click.Path(path_type=Path, file_okay=False),
    metavar="STATE_DIR",
    help="Keep file handles valid across restarts, as NFS requires. STATE_DIR is a local directory.",
)
@click.option(
    "--options",
    "-o",
    default="",
    metavar="A,B",
    help="Set mount(8) options, such as noexec, noatime or remount.",
)
@click.option(
    "--background", is_flag=True, help="Return once the tree is mounted, and keep running in the background."
)
@click.option("--detached", is_flag=True, hidden=True, help="Run as the process started by --background.")
def mount(
    name: str,
    directory: Path,
    at: str | None,
    alone: bool,
    stored_by_fsync: bool,
    allow_other: bool,
    export: Path | None,
    options: str,
    background: bool,
    detached: bool,
) -> None:
    """Mount a file tree on a local directory.

    The tree stays mounted until you press Ctrl-C or run `blockstore umount`.

    Several machines can mount the same tree. Once a file is closed on one machine, the others see the changes
    when they next open it. Every directory has a hidden .snapshots directory that shows its contents in each
    snapshot.
    """
    flags = parse_flags(options.split(",") if options else ()) | READ_ONLY * settings().read_only
    if stored_by_fsync and flags & (FLAGS["sync"] | FLAGS["dirsync"]):
        raise InvalidRequest("--stored-by-fsync contradicts the options sync and dirsync. Omit one of them.")
    if flags & REMOUNT:
        remount(directory, flags)
        print_result(
            {"tree": name, "directory": str(directory), "mounted": True},
            f"Remounted {escape_name(str(directory))}.",
        )
        return
    if background:
        _start_in_background()
        return
    blockstore.keep_freed_memory()
    trio.run(
        partial(
            _mount, settings(), name, directory, at, alone, stored_by_fsync, allow_other, export, flags,
            detached,
        )
    )  # fmt: skip
    print_result({"directory": str(directory), "mounted": False}, f"Unmounted {escape_name(str(directory))}.")


def _start_in_background() -> None:
    """Rerun the command in a background process and relay its first line of output.

    The child stays in this process group until it has mounted the tree, because autofs admits only the group
    that it asked to perform the mount.
    """
    args = [arg for arg in sys.argv[1:] if arg != "--background"]
    process = subprocess.Popen(
        [sys.executable, "-m", "blockstore_cli.main", *args, "--detached"],
        stdin=subprocess.DEVNULL, stdout=subprocess.PIPE,
    )  # fmt: skip
    assert process.stdout is not None
    line = process.stdout.readline().decode()
    if not line:
        click.get_current_context().exit(process.wait())
    print_line(line.rstrip())


async def _mount(
    config: CliSettings,
    name: str,
    directory: Path,
    at: str | None,
    alone: bool,
    stored_by_fsync: bool,
    allow_other: bool,
    export: Path | None,
    flags: int,
    detached: bool,
) -> None:
    """Mount a file tree or its snapshot and serve it until it is unmounted."""
    async with open_async_store(config) as store:
        tree: aio.FileTree = await store.file_tree(name)
        if at:
            tree = await _open_snapshot(tree, at)

        def announce() -> None:
            """Report that the mount is ready and, in detached mode, detach from the parent."""
            label = f"{name}@{at}" if at else name
            print_result(
                {"tree": name, "directory": str(directory), "mounted": True},
                f"{label} is mounted on {escape_name(str(directory))}. "
                + (
                    f"Run `blockstore umount {directory}` to unmount it."
                    if detached
                    else "Press Ctrl-C to unmount it."
                ),
                config,
            )
            sys.stdout.flush()
            if detached:  # The parent must neither wait for later output nor terminate this process.
                os.setsid()
                devnull = os.open(os.devnull, os.O_WRONLY)
                os.dup2(devnull, 1)
                os.dup2(devnull, 2)

        await serve(
            store, tree, directory, flags=flags, is_alone=alone, allow_other=allow_other,
            stored_by_fsync=stored_by_fsync, export=export, on_ready=announce,
            on_busy=lambda: print_notice(
"The mount is still in use. All files that were closed have been stored."
),
        )  # fmt: skip


async def _open_snapshot(tree: aio.FileTree, text: str) -> aio.FileTree:
    """Return the snapshot that `text` selects by name, or else by date and time."""
    try:
        return await tree.at(text)
    except NotFound:
        times = parse_times(text)
        if not times:
            raise
        snapshot = await tree.at(times[-1])
        assert snapshot.record is not None
        check_unambiguous(text, times, snapshot.record.created)
        return snapshot


class MountPoint(click.Path):
    """A path argument that is not checked, because `stat` would hang on a mount whose store is gone."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Return the value as a Path without accessing the file system."""
        return Path(value)


@click.command(cls=LocalCommand, epilog=example("blockstore umount /mnt/home"))
@click.argument("directory", type=MountPoint(path_type=Path))
@click.option(
    "--lazy", is_flag=True, help="Unmount even if the mount is in use. Processes keep their open files."
)
def umount(directory: Path, lazy: bool) -> None:
    """Unmount a file tree.

    This also works if the mount process was killed.
    """
    if not is_tree_mounted(directory):
        raise InvalidRequest(f"No file tree is mounted on {escape_name(str(directory))}.")
    sync_error = 0 if lazy else sync_mount(directory)
    has_lost_changes = sync_error in (errno.EIO, errno.ENOSPC)
    try:
        unmount(directory, lazily=lazy)
    except OSError as error:
        if has_lost_changes:  # the mount reports a skipped change only once
            print_notice("Some changes were not stored. Check what was changed since the last fsync.")
        if error.errno != errno.EBUSY:
            raise InvalidRequest(
                f"{escape_name(str(directory))} cannot be unmounted: {error.strerror}."
            ) from error
        raise in_use(
            f"{escape_name(str(directory))} is in use.",
            "Stop the processes that use it (`fuser -vm DIRECTORY` lists them), or pass --lazy.",
        ) from error
    if has_lost_changes:
        cause = (
            "the store or the quota is full"
            if sync_error == errno.ENOSPC
            else "another client changed the same files, the tree was demoted, or the mount lost its lock or "
            "its connection"
        )
        raise changes_lost(
            f"{escape_name(str(directory))} was unmounted, but some changes were not stored: {cause}."
        )
    if sync_error == errno.ETIMEDOUT:
        print_notice("The mount did not respond. With --stored-by-fsync, it may still be storing changes.")
    print_result({"directory": str(directory), "mounted": False}, f"Unmounted {escape_name(str(directory))}.")
