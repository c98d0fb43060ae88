"""`blockstore mount` and `umount`: a file tree as a directory that any program can use."""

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
from blockstore.errors import InvalidRequest, NotFound, Unavailable
from blockstore.gateway.fuse.mount_options import READ_ONLY, REMOUNT, flags_of
from blockstore.gateway.fuse.mounting_shell import is_ours, remount, unmount
from blockstore.gateway.fuse.serving_shell import serve
from blockstore_cli.files.copying import opened
from blockstore_cli.moment import check_unambiguous, parse_moments
from blockstore_cli.output import answer, note, say, shown
from blockstore_cli.settings import Command, LocalCommand, Settings, example, settings


@click.command(
    cls=Command,
    epilog=example("blockstore mount home /mnt/home", "blockstore mount home ./monday --at monday"),
)
@click.argument("name", metavar="TREE")
@click.argument("directory", type=click.Path(path_type=Path))
@click.option("--at", metavar="SNAPSHOT", help="What the tree was then; nothing can be changed.")
@click.option("--alone", is_flag=True, help="Let no other mount write: this one becomes much faster.")
@click.option("--allow-other", is_flag=True, help="Let other users in, as far as modes and owners do.")
@click.option("--options", "-o", default="", metavar="A,B", help="As of mount(8): noexec, noatime, remount.")
@click.option("--background", is_flag=True, help="Return when it is mounted, and go on.")
@click.option("--detached", is_flag=True, hidden=True)
def mount(
    name: str,
    directory: Path,
    at: str | None,
    alone: bool,
    allow_other: bool,
    options: str,
    background: bool,
    detached: bool,
) -> None:
    """Make a file tree a directory that any program can use, until Ctrl-C or `blockstore umount`.

    Several machines may mount one tree: what one has closed, the others open. Former states are in the hidden
    directory .snapshots, which every directory has.
    """
    flags = flags_of(options.split(",") if options else ()) | READ_ONLY * settings().read_only
    if flags & REMOUNT:
        remount(directory, flags)
        answer(
            {"tree": name, "directory": str(directory), "mounted": True},
            f"{shown(str(directory))} is remounted.",
        )
        return
    if background:
        _begin_in_background()
        return
    blockstore.keep_freed_memory()
    trio.run(partial(_mount, settings(), name, directory, at, alone, allow_other, flags, detached))
    answer({"directory": str(directory), "mounted": False}, f"{shown(str(directory))} is unmounted.")


def _begin_in_background() -> None:
    """The same command in a process of its own; what it says first is said here. It stays in this process
    group until it has mounted: before, autofs lets only the group in that it has asked for the mount."""
    words = [word for word in sys.argv[1:] if word != "--background"]
    process = subprocess.Popen(
        [sys.executable, "-m", "blockstore_cli.main", *words, "--detached"],
        stdin=subprocess.DEVNULL, stdout=subprocess.PIPE,
    )  # fmt: skip
    assert process.stdout is not None
    line = process.stdout.readline().decode()
    if not line:
        click.get_current_context().exit(process.wait())
    say(line.rstrip())


async def _mount(
    chosen: Settings,
    name: str,
    directory: Path,
    at: str | None,
    alone: bool,
    allow_other: bool,
    flags: int,
    detached: bool,
) -> None:
    async with opened(chosen) as store:
        tree: aio.FileTree = await store.file_tree(name)
        if at:
            tree = await _as_of(tree, at)

        def tell() -> None:
            what = f"{name}@{at}" if at else name
            answer(
                {"tree": name, "directory": str(directory), "mounted": True},
                f"{what} is mounted on {shown(str(directory))}. "
                + (f"`blockstore umount {directory}` unmounts it." if detached else "Ctrl-C unmounts it."),
                chosen,
            )
            sys.stdout.flush()
            if detached:  # whoever began it shall not wait for what it says later, nor take it along
                os.setsid()
                nowhere = os.open(os.devnull, os.O_WRONLY)
                os.dup2(nowhere, 1)
                os.dup2(nowhere, 2)

        await serve(
            store, tree, directory, flags=flags, is_alone=alone, allow_other=allow_other,
            on_ready=tell,
            on_busy=lambda: note("Programs are in it still; all that was closed is stored."),
        )  # fmt: skip


async def _as_of(tree: aio.FileTree, text: str) -> aio.FileTree:
    try:
        return await tree.at(text)
    except NotFound:
        moments = parse_moments(text)
        if not moments:
            raise
        snapshot = await tree.at(moments[-1])
        assert snapshot.record is not None
        check_unambiguous(text, moments, snapshot.record.created)
        return snapshot


class MountPoint(click.Path):
    """Not looked at: a mount whose store is gone would not answer."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        return Path(value)


@click.command(cls=LocalCommand, epilog=example("blockstore umount /mnt/home"))
@click.argument("directory", type=MountPoint(path_type=Path))
@click.option("--lazy", is_flag=True, help="Now, though programs are in it: they keep what they have open.")
def umount(directory: Path, lazy: bool) -> None:
    """Unmount a file tree, also one whose program was killed."""
    if not is_ours(directory):
        raise InvalidRequest(f"No file tree is mounted on {shown(str(directory))}.")
    try:
        unmount(directory, lazily=lazy)
    except OSError as error:
        if error.errno != errno.EBUSY:
            raise InvalidRequest(f"{shown(str(directory))} cannot be unmounted: {error.strerror}.") from error
        raise Unavailable(
            f"{shown(str(directory))} is in use; end the programs in it, or say --lazy."
        ) from error
    answer({"directory": str(directory), "mounted": False}, f"{shown(str(directory))} is unmounted.")
