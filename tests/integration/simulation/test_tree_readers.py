"""A read returns only what the file has held, whatever another client does meanwhile (invariant 26)."""

import errno
import os
import time
from contextlib import suppress
from itertools import count

import pytest
import trio

from blockstore.client.session import VolumeSession
from blockstore.codec.messages import ChangeKeys, Restore
from blockstore.gateway.fuse import protocol as p
from blockstore.gateway.fuse.protocol import FuseOp
from blockstore.ids import MiB
from blockstore.models.tree import decode_inode, orphan_key
from blockstore.trees.storage import drop_spans
from tests.integration.simulation.test_shared_files import open_name
from tests.support.seeds import seeds
from tests.support.simulation import tree_readers
from tests.support.simulation.tree_readers import PATH, SIZE, FileHistory, try_read, with_readers


@pytest.mark.parametrize("seed", seeds(3))
def test_readers_race_with_random_changes(seed):
    assert tree_readers.try_seed(seed) > tree_readers.N_CHANGES


@pytest.mark.parametrize("change", FileHistory.CHANGES)
def test_change_between_any_two_requests_of_a_reader(change, monkeypatch):
    look_up_many, pending = VolumeSession.look_up_many, []

    async def work(history, tree, kernel):
        async def look_up_after_change(session, *args, **options):
            if session is not history.tree._session and pending and pending.pop():
                await history.change(change)
            return await look_up_many(session, *args, **options)

        monkeypatch.setattr(VolumeSession, "look_up_many", look_up_after_change)
        for reader in ("path", "pieces", "direct"):
            for n_before in count():
                await history.change("write")
                pending[:] = [True, *[False] * n_before]
                await try_read(history, reader, tree, kernel)
                if pending:
                    break
            pending.clear()
            assert n_before > 2
            assert await try_read(history, reader, tree, kernel)

    with_readers(work)


async def open_for_reading(kernel):
    node = await kernel.look_up(1, PATH[1:])
    return p.OPEN_OUT.unpack_from(await kernel.request(FuseOp.OPEN, node, p.OPEN_IN.pack(os.O_RDONLY, 0)))[0]


async def read_at(kernel, handle, start):
    return await kernel.request(FuseOp.READ, 0, p.READ_IN.pack(handle, start, 4, 0, 0, 0, 0))


async def drop_only_spans(tree, ino):
    """Do what a client does before it deletes an orphan's key."""
    [looked] = await tree._session.look_up_many([orphan_key(ino)], [(0, 0)], 0, 60.0, 1, want_meta=True)
    await drop_spans(tree._session, [decode_inode(looked.meta, PATH)], 60.0)


def raises_stale():
    return pytest.raises(OSError, match=f"Errno {errno.ESTALE}")


@pytest.mark.parametrize("has_blocks", [False, True])
def test_half_deleted_file_is_not_read_as_holes(has_blocks, monkeypatch):
    monkeypatch.setattr("blockstore.trees.context.add_first_holds", lambda *_: None)  # as in release 0.6.0

    async def work(history, tree, kernel):
        if has_blocks:
            await history.change("overwrite")
        file, handle = await tree.open_file(PATH, os.O_RDONLY), await open_for_reading(kernel)
        target = await kernel.create(1, "copy")
        deleting = await history.tree.open_file(PATH, os.O_RDONLY)
        await history.tree.unlink(PATH)
        await drop_only_spans(history.tree, deleting._ino)
        with raises_stale():
            await file.read(0, SIZE)
        with raises_stale():
            await read_at(kernel, handle, 2 * MiB)
        with raises_stale():
            await kernel.request(FuseOp.LSEEK, 0, p.LSEEK_IN.pack(handle, MiB, os.SEEK_DATA, 0))
        with pytest.raises(OSError, match=f"Errno {errno.EOPNOTSUPP}"):
            await kernel.request(FuseOp.COPY_FILE_RANGE, 0, p.COPY_IN.pack(handle, 0, 0, target, 0, SIZE, 0))

    with_readers(work)


def test_holder_reads_holes_until_its_orphan_may_have_expired(monkeypatch):
    async def work(history, tree, kernel):
        for name in ("a", "b"):
            await tree.write(f"/{name}", history.contents[-1])
            await tree.truncate(f"/{name}", 9 * MiB)
        file, handle = await tree.open_file("/a", os.O_RDWR), await open_name(kernel, "b")
        ino = (await tree.stat("/b")).st_ino
        await tree.unlink("/a")
        await kernel.unlink(1, "b")
        assert await file.read(8 * MiB, 4) == await read_at(kernel, handle, 8 * MiB) == bytes(4)
        now = time.time()
        monkeypatch.setattr(time, "time", lambda: now + 4 * 86_400)
        await file.write(0, memoryview(b"renewed"))
        monkeypatch.setattr(time, "time", lambda: now + 8 * 86_400)
        assert await file.read(8 * MiB, 4) == bytes(4)
        monkeypatch.setattr(time, "time", lambda: now + 12 * 86_400)
        await drop_only_spans(history.tree, file._ino)
        await drop_only_spans(history.tree, ino)
        await file.write(0, memoryview(b"too late"))
        with raises_stale():
            await file.read(2 * MiB, 4)
        with raises_stale():
            await read_at(kernel, handle, 2 * MiB)

    with_readers(work)


def test_closing_one_link_keeps_the_orphan_of_another_client():
    async def work(history, tree, kernel):
        await tree.link(PATH, "/other")
        first, last = [await client.open_file(PATH, os.O_RDONLY) for client in (history.tree, tree)]
        await history.tree.unlink("/other")
        await tree.unlink(PATH)
        await first.close()
        assert await last.read(0, SIZE) == history.contents[-1]
        await last.close()
        assert (await tree.check())[0] == []

    with_readers(work)


def test_every_step_of_a_rollback_shows_only_bytes_that_the_file_held(monkeypatch):
    request = VolumeSession.request

    async def work(history, tree, kernel):
        results = []

        async def read_after_request(session, op, *args):
            response = await request(session, op, *args)
            if session is history.tree._session and isinstance(op, (ChangeKeys, Restore)):
                results.append(await try_read(history, "path", tree, kernel))
            return response

        await history.change("append")
        monkeypatch.setattr(VolumeSession, "request", read_after_request)
        await history.change("rollback")
        assert len(results) > 2
        assert all(results)

    with_readers(work)


def test_replaced_file_is_read_again_as_a_whole_or_after_fsync():
    async def work(history, tree, kernel):
        await history.tree.write(PATH, b"old content")
        file, handle = await tree.open_file(PATH, os.O_RDONLY), await open_for_reading(kernel)
        assert await file.read(0, 4) == await read_at(kernel, handle, 0) == b"old "
        await history.tree.write(PATH, b"new CONTENT")
        await trio.sleep(3)
        with raises_stale():
            await file.read(4, 4)
        for start in (4, 0):  # The kernel also asks for offset 0 to continue within the first page.
            with raises_stale():
                await read_at(kernel, handle, start)
        assert await file.read(0, 100) == b"new CONTENT"
        await kernel.sync(handle)
        assert [await read_at(kernel, handle, start) for start in (0, 4)] == [b"new ", b"CONT"]
        await history.change("write")
        await kernel.sync(handle)
        assert await read_at(kernel, handle, MiB) == history.contents[-1][:4]
        await history.change("write_small")
        await trio.sleep(3)
        assert await read_at(kernel, await open_for_reading(kernel), 0) == history.contents[-1][:4]
        with raises_stale():
            await read_at(kernel, handle, 0)
        await kernel.close(handle)

    with_readers(work)


def test_buffered_writes_do_not_pad_a_file_that_another_client_has_truncated():
    async def work(history, tree, kernel):
        handle = await open_name(kernel, PATH[1:])
        await kernel.write(handle, b"head")
        await history.change("truncate")
        with suppress(OSError):  # The kernel repeats a read that has discovered the change.
            assert await read_at(kernel, handle, 3 * MiB) == b""
        assert await read_at(kernel, handle, 3 * MiB) == b""
        await kernel.close(handle)
        assert await tree.read(PATH) == b"head" + history.contents[-1][4:]

    with_readers(work)
