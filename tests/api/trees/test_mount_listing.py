"""The pages from which a mount lists a directory."""

from __future__ import annotations

import gc
import os
import struct
import weakref
from contextlib import closing
from pathlib import Path

import pytest
import trio

import blockstore.aio
from blockstore.api.internal import context_of
from blockstore.gateway.fuse import protocol as p
from blockstore.gateway.fuse.cache.tree_access import NEW_VIEW, NO_VIEW, TreeAccess
from blockstore.gateway.fuse.handlers.listing import ListingHandlers
from blockstore.gateway.fuse.handlers.snapshot_directories import SnapshotDirectories
from blockstore.gateway.fuse.state import MountState
from blockstore.models.tree import ROOT
from blockstore.volume.journal.views import VIEWS_MAX


def test_name_that_is_replaced_while_it_is_listed_is_not_missed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def check() -> None:
        async with blockstore.aio.open(tmp_path / "store") as store:
            tree = await store.create_file_tree("home")
            for path in ("/removed", "/replaced", "/z", "/z/successor"):
                await tree.mkdir(path)
            successor, access = await tree.stat("/z/successor"), TreeAccess(context_of(tree))

            async def change_then_fetch(keys):
                monkeypatch.undo()
                await tree.rmdir("/removed")
                await tree.rename("/z/successor", "/replaced")
                return await access.fetch(keys)

            monkeypatch.setattr(access, "fetch", change_then_fetch)
            entries, _, _ = await access.list_names(ROOT, NEW_VIEW, b"")
            numbers = {name: inode.ino for name, inode, _ in entries}
            assert numbers == {b"replaced": successor.st_ino, b"z": (await tree.stat("/z")).st_ino}

    trio.run(check)


def test_pages_without_a_view_do_not_break_another_listing(tmp_path: Path) -> None:
    """The owner retains only `VIEWS_MAX` states, and `rm -r` over NFS lists each page from a new state."""

    async def check() -> None:
        async with blockstore.aio.open(tmp_path / "store") as store:
            tree = await store.create_file_tree("home")
            for path in ("/a", "/b"):
                await tree.write(path, b"")
            access = TreeAccess(context_of(tree))
            _, at, start = await access.list_names(ROOT, NEW_VIEW, b"", limit=1)
            for number in range(VIEWS_MAX + 1):
                await tree.write(f"/c{number}", b"")
                await access.list_names(ROOT, NO_VIEW, b"", limit=1)
            entries, _, _ = await access.list_names(ROOT, at, start)
            assert [name for name, _, _ in entries] == [b"b"]

    trio.run(check)


def test_exported_listing_fetches_each_name_about_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each page is requested through a new handle, and from handlers that know only the state directory."""
    names = [b"%05d" % number for number in range(1200)]
    for directory in ("files", "state"):
        (tmp_path / directory).mkdir()
    for name in names:
        (tmp_path / "files" / name.decode()).touch()
    list_names, page_sizes = TreeAccess.list_names, []

    async def count_names(*args, **options):
        result = await list_names(*args, **options)
        page_sizes.append(len(result[0]))
        return result

    async def check() -> None:
        async with blockstore.aio.open(tmp_path / "store") as store:
            tree = await store.create_file_tree("home")
            await tree.copy_in(tmp_path / "files", "/")
            mounted, listed, cookie = MountState(context_of(tree), export=tmp_path / "state"), [], 0
            while True:
                body = memoryview(p.READ_IN.pack(len(listed), cookie, 4096, 0, 0, os.O_DIRECTORY, 0))
                with closing(ListingHandlers(mounted, SnapshotDirectories(mounted))) as listings:
                    read = listings.handlers[p.FuseOp.READDIR]
                    reply = await read(p.FuseRequest(p.FuseOp.READDIR, 1, ROOT, 0, 0, 0, body))
                if not reply:
                    break
                for _, cookie, length, _, name in struct.iter_unpack("=QQII8s", reply):  # noqa: B007
                    listed.append(name[:length])
            assert listed == [b".", b"..", *names]

    monkeypatch.setattr(TreeAccess, "list_names", count_names)
    trio.run(check)
    assert len(names) <= sum(page_sizes) < 1.1 * len(names)


def test_caches_of_deleted_snapshots_are_freed(tmp_path: Path) -> None:
    """A share stays mounted for months, while a schedule takes and deletes snapshots."""

    async def check() -> None:
        async with blockstore.aio.open(tmp_path / "store") as store:
            tree = await store.create_file_tree("home")
            mounted = MountState(context_of(tree))
            snapshots, caches = SnapshotDirectories(mounted), {}
            for name in ("deleted", "kept"):
                sequence = (await tree.snapshot(name))._record.sequence
                caches[name] = weakref.ref(await snapshots.fetch_access(sequence))
            await tree.delete_snapshot("deleted")
            entries = await snapshots.list_entries(mounted.nodes.note_snapshot_list(mounted.nodes.root))
            assert [name for name, _, _ in entries] == [b"kept"]
            gc.collect()
            assert [name for name, cache in caches.items() if cache()] == ["kept"]

    trio.run(check)
