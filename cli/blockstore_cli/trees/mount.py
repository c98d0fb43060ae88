"""`blockstore mount` and `umount`: mounting a file tree with FUSE."""

from __future__ import annotations

import errno
import logging
import os
import subprocess
import sys
from contextlib import AbstractContextManager, AsyncExitStack, nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click
import trio

import blockstore
from blockstore import aio
from blockstore.api.internal import context_of, snapshot_record_of
from blockstore.client.location import EmbeddedLocation
from blockstore.config import OPERATION_SECONDS
from blockstore.errors import InvalidRequest, NotAStore, NotFound, Unavailable, in_use
from blockstore.formatting import escape_name
from blockstore.gateway.fuse.cache.tree_access import TIMEOUT_SECONDS
from blockstore.gateway.fuse.mount_options import (
    FLAGS,
    KERNEL_READ_AHEAD_BYTES_MAX,
    READ_ONLY,
    REMOUNT,
    parse_flags,
)
from blockstore.gateway.fuse.mount_sync import sync_mount
from blockstore.gateway.fuse.mounting import (
    is_device_alive,
    read_mount_points,
    read_tree_device,
    remount,
    unmount,
)
from blockstore.gateway.fuse.server import changes_lost, serve
from blockstore.gateway.fuse.system_log import SystemLogHandler
from blockstore.ids import KiB, MiB
from blockstore_cli.files.transfers import open_async_store
from blockstore_cli.output import print_line, print_notice, print_result
from blockstore_cli.quantities import BYTES
from blockstore_cli.settings import CliSettings, LocalCommand, StoreCommand, example, settings
from blockstore_cli.timestamps import check_unambiguous, parse_times

SYSTEM_LOG = SystemLogHandler("blockstore-mount")


class MountPoint(click.Path):
    """A path argument that is not checked, because `stat` would hang on a mount whose store is gone."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Return the value as a Path without accessing the file system."""
        return Path(value)


@dataclass(frozen=True)
class MountOptions:
    """The arguments of `blockstore mount` that describe the mount."""

    name: str
    directory: Path
    at: str | None
    alone: bool
    stored_by_fsync: bool
    allow_other: bool
    detached: bool
    flags: int
    by_name: bool
    index: Path | None
    no_name_cache: bool
    kernel_read_ahead: int | None


@click.command(
    cls=StoreCommand,
    epilog=example("blockstore mount home /mnt/home", "blockstore mount home ./monday --at monday"),
)
@click.argument("name", metavar="TREE")
@click.argument("directory", type=MountPoint(path_type=Path))
@click.option(
    "--at", metavar="SNAPSHOT", help="Mount a snapshot read-only, selected by name or by date and time."
)
@click.option(
    "--index",
    type=MountPoint(path_type=Path),
    metavar="DIRECTORY",
    help="With --at, cache the snapshot's index in this private directory instead of ~/.cache/blockstore.",
)
@click.option(
    "--alone", is_flag=True, help="Prevent other mounts from writing, which makes this mount much faster."
)
@click.option(
    "--stored-by-fsync",
    is_flag=True,
    help="Store small changes in batches, which is faster. A closed file is durable only after fsync.",
)
@click.option(
    "--no-name-cache",
    is_flag=True,
    help="Let the kernel cache no directory names. This is slower, but safe if the machine is suspended.",
)
@click.option(
    "--kernel-read-ahead",
    type=BYTES,
    help="Let the kernel read this far ahead in large files, instead of the mount. "
    "The range is 4K to 16M, and 4M suits model weights that are loaded completely. Needs root.",
)
@click.option("--allow-other", is_flag=True, help="Allow access by other users, subject to file permissions.")
@click.option(
    "--export",
    type=click.Path(path_type=Path, file_okay=False),
    metavar="STATE_DIR",
    help="Keep the mount and its file handles valid across crashes and upgrades, as NFS requires. "
    "STATE_DIR is a local directory for this mount alone.",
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
@click.option(
    "--fuse-fd",
    type=int,
    hidden=True,
    help="Serve this mounted descriptor instead of mounting. Needs --export.",
)
@click.option("--supervised", is_flag=True, hidden=True, help="Hand over when standard input ends.")
@click.option("--by-name", is_flag=True, hidden=True, help="Never interpret --at as a date.")
def mount(
    name: str,
    directory: Path,
    at: str | None,
    index: Path | None,
    alone: bool,
    stored_by_fsync: bool,
    no_name_cache: bool,
    kernel_read_ahead: int | None,
    allow_other: bool,
    export: Path | None,
    options: str,
    background: bool,
    detached: bool,
    fuse_fd: int | None,
    supervised: bool,
    by_name: bool,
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
    if no_name_cache and alone:
        raise InvalidRequest("--no-name-cache contradicts --alone, which caches all names. Omit one of them.")
    if kernel_read_ahead is not None and not 4 * KiB <= kernel_read_ahead <= KERNEL_READ_AHEAD_BYTES_MAX:
        raise InvalidRequest(
            f"--kernel-read-ahead must be between 4K and {KERNEL_READ_AHEAD_BYTES_MAX // MiB}M."
        )
    if flags & REMOUNT:
        remount(directory, flags)
        print_result(
            {"tree": name, "directory": str(directory), "mounted": True},
            f"Remounted {escape_name(str(directory))}.",
        )
        return
    if index is not None and not at:
        raise InvalidRequest("--index requires --at, because only a snapshot has an index.")
    if fuse_fd is not None and (export is None or background):
        raise InvalidRequest("--fuse-fd requires --export, and cannot be combined with --background.")
    if background:
        _start_in_background()
        return
    blockstore.keep_freed_memory()
    mount_options = MountOptions(
        name,
        directory,
        at,
        alone,
        stored_by_fsync,
        allow_other,
        detached,
        flags,
        by_name,
        index,
        no_name_cache,
        kernel_read_ahead,
    )
    if export is None:
        trio.run(_mount, settings(), mount_options)
    elif fuse_fd is not None:
        trio.run(_serve_descriptor, settings(), mount_options, export, fuse_fd, supervised)
        return
    elif exit_code := _keep_mount(settings(), mount_options, export):  # The server has printed the error.
        click.get_current_context().exit(exit_code)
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


async def _mount(config: CliSettings, options: MountOptions) -> None:
    """Mount a file tree or its snapshot and serve it until it is unmounted."""

    def on_ready() -> None:
        _announce(config, options)
        if options.detached:
            _detach()

    async with open_async_store(config) as store:
        tree = await _open_tree(store, config, options)
        with _announce_to_store(config, tree):
            await serve(
                store, context_of(tree), options.directory, flags=options.flags, is_alone=options.alone,
                allow_other=options.allow_other, stored_by_fsync=options.stored_by_fsync,
                caches_names=not options.no_name_cache, index_directory=options.index, on_ready=on_ready,
                on_busy=_report_busy, kernel_read_ahead_bytes=options.kernel_read_ahead,
            )  # fmt: skip


def _announce_to_store(config: CliSettings, tree: aio.FileTree) -> AbstractContextManager[None]:
    """Make the next process that serves an embedded store wait for this mount's cache lease."""
    location = config.location()
    if not isinstance(location, EmbeddedLocation) or snapshot_record_of(tree) is not None:
        return nullcontext()
    from blockstore.daemon.setup.embedded_directories import announce_embedded_mount

    return announce_embedded_mount(location.paths, context_of(tree).view.volume)


def _keep_mount(config: CliSettings, options: MountOptions, state_dir: Path) -> int:
    """Mount a file tree, keep a server process running until it is unmounted, and return the exit code."""
    from blockstore.gateway.fuse.takeover.keeper import keep_mount

    def on_ready(line: str) -> None:
        print_line(line)
        if options.detached:
            _detach()

    values = {
        "store": config.store,
        "credentials": config.credentials,
        "at": options.at,
        "export": state_dir,
        "index": options.index,
        "kernel-read-ahead": options.kernel_read_ahead,
    }
    switches = {
        "--json": config.json, "--read-only": config.read_only, "--options=ro": options.flags & READ_ONLY,
        "--alone": options.alone, "--stored-by-fsync": options.stored_by_fsync,
        "--allow-other": options.allow_other, "--detached": options.detached,
        "--no-name-cache": options.no_name_cache,
    }  # fmt: skip
    arguments = [
        *(f"--{name}={value}" for name, value in values.items() if value),
        *(switch for switch, is_set in switches.items() if is_set),
        *("--", options.name, str(options.directory)),
    ]
    return keep_mount(
        options.name, options.directory, state_dir, arguments, allow_other=options.allow_other,
        flags=options.flags | READ_ONLY * bool(options.at), on_ready=on_ready, on_busy=_report_busy,
        kernel_read_ahead_bytes=options.kernel_read_ahead,
    )  # fmt: skip


async def _serve_descriptor(
    config: CliSettings, options: MountOptions, state_dir: Path, file: int, is_supervised: bool
) -> None:
    """Serve a descriptor that another process has mounted. Looking at the mount point would deadlock.

    The exit code of NotFound makes the keeper give up, so it must not result from a wrong store location.
    """
    from blockstore.gateway.fuse.takeover.kernel import check_descriptor, read_token
    from blockstore.gateway.fuse.takeover.server import (
        check_same_store,
        serve_descriptor,
        terminate_when_closed,
    )
    from blockstore.gateway.fuse.takeover.state_dir import claim_state_dir

    def on_ready() -> None:
        _announce(config, options)
        if options.detached:
            _discard_output()

    check_descriptor(file)
    os.set_inheritable(file, False)
    if options.detached and read_token(file):  # A successor reports losses before it is ready.
        logging.getLogger("blockstore").addHandler(SYSTEM_LOG)
    if is_supervised:
        terminate_when_closed(0)
    async with AsyncExitStack() as stack:
        stack.enter_context(claim_state_dir(state_dir))
        try:
            store = await stack.enter_async_context(open_async_store(config))
        except NotAStore as error:
            if read_token(file):
                raise Unavailable(str(error)) from error
            raise
        try:
            tree = await _open_tree(store, config, options)
            stack.enter_context(_announce_to_store(config, tree))
            await serve_descriptor(
                store, context_of(tree), file, state_dir, is_alone=options.alone,
                is_read_only=bool(options.flags & READ_ONLY), stored_by_fsync=options.stored_by_fsync,
                allow_other=options.allow_other, index_directory=options.index, on_ready=on_ready,
                caches_names=not options.no_name_cache, prefetches=options.kernel_read_ahead is None,
            )  # fmt: skip
        except NotFound:
            check_same_store(store, file, state_dir)
            raise


def _announce(config: CliSettings, options: MountOptions) -> None:
    """Report that the mount is ready."""
    name, directory = options.name, options.directory
    label = f"{name}@{options.at}" if options.at else name
    action = f"Run `blockstore umount {directory}`" if options.detached else "Press Ctrl-C"
    print_result(
        {"tree": name, "directory": str(directory), "mounted": True},
        f"{label} is mounted on {escape_name(str(directory))}. {action} to unmount it.",
        config,
    )
    sys.stdout.flush()


def _detach() -> None:
    """Ensure that the parent neither waits for later output nor terminates this process."""
    os.setsid()
    _discard_output()


def _discard_output() -> None:
    """Close standard output and standard error, and log to the system log instead."""
    logging.getLogger("blockstore").addHandler(SYSTEM_LOG)
    devnull = os.open(os.devnull, os.O_WRONLY)
    os.dup2(devnull, 1)
    os.dup2(devnull, 2)


def _report_busy(device: str = "") -> None:
    print_notice("The mount is still in use. All files that were closed have been stored.")
    for user in _describe_mounts(device) if device else ():
        print_notice(f"It is kept alive by {user}.")


async def _open_tree(store: aio.Store, config: CliSettings, options: MountOptions) -> aio.FileTree:
    """Open the tree or its snapshot. An embedded store may first have to recover the tree's journal."""
    timeout = TIMEOUT_SECONDS if config.is_embedded() else OPERATION_SECONDS
    tree = await store.file_tree(options.name, timeout=timeout)
    if not options.at:
        return tree
    return await (tree.at(options.at) if options.by_name else _open_snapshot(tree, options.at))


async def _open_snapshot(tree: aio.FileTree, text: str) -> aio.FileTree:
    """Return the snapshot that `text` selects by name, or else by date and time."""
    try:
        return await tree.at(text)
    except NotFound:
        times = parse_times(text)
        if not times:
            raise
        snapshot = await tree.at(times[-1])
        record = snapshot_record_of(snapshot)
        assert record is not None
        check_unambiguous(text, times, record.created)
        return snapshot


@click.command(cls=LocalCommand, epilog=example("blockstore umount /mnt/home"))
@click.argument("directory", type=MountPoint(path_type=Path))
@click.option(
    "--lazy", is_flag=True, help="Unmount even if the mount is in use. Processes keep their open files."
)
def umount(directory: Path, lazy: bool) -> None:
    """Unmount a file tree.

    This also works if the mount process was killed. The command warns if a bind mount, another mount
    namespace or an open file keeps the mount process running.
    """
    device = read_tree_device(directory)
    if not device:
        raise InvalidRequest(f"No file tree is mounted on {escape_name(str(directory))}.")
    sync_error = 0 if lazy else sync_mount(directory, lambda: print_notice("Still storing changes..."))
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
    is_in_use = sync_error not in (errno.ENOTCONN, errno.ECONNABORTED) and _warn_if_in_use(device)
    if has_lost_changes:
        cause = (
            "the store or the quota is full"
            if sync_error == errno.ENOSPC
            else "the mount's server crashed, another client changed the same files, the tree was demoted, "
            "or the mount lost its lock or its connection"
        )
        raise changes_lost(
            f"{escape_name(str(directory))} was unmounted, but some changes were not stored: {cause}."
        )
    if sync_error == errno.ETIMEDOUT:
        raise Unavailable(
            f"{escape_name(str(directory))} was unmounted, but the mount did not confirm that its changes "
            "are stored."
        ).with_remedy("Wait until its process has exited, and check what was changed since the last fsync.")
    report, text = (
        {"directory": str(directory), "mounted": False},
        f"Unmounted {escape_name(str(directory))}.",
    )
    print_result(report | {"still_in_use": True} if is_in_use else report, text)


def _describe_mounts(device: str) -> list[str]:
    return [
        f"the mount on {escape_name(path)}"
        + (f" in the mount namespace of process {pid} (`nsenter -m -t {pid}` enters it)" if pid else "")
        for pid, path in read_mount_points(device)
    ]


def _warn_if_in_use(device: str) -> bool:
    """Print a warning and return True if the file system has outlasted its unmount."""
    is_alive, users = is_device_alive(device), _describe_mounts(device)
    if not users and not is_alive:
        return False
    print_notice(
        "Warning: The tree is still in use. Its mount process keeps running, and a writable mount keeps its "
        "lock, until the following are gone:"
    )
    for user in users or ["open files, or mounts in namespaces that are not visible from here"]:
        print_notice(f"  {user}")
    return True
