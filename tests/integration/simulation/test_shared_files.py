"""A mount and other clients use one file, while the owner's change reports lag behind (invariant 16)."""

from __future__ import annotations

import os
from contextlib import asynccontextmanager

import pytest
import trio

from blockstore.api.internal import context_of
from blockstore.codec.messages import Watch
from blockstore.gateway.fuse import protocol as p
from blockstore.gateway.fuse.cache import inodes
from blockstore.gateway.fuse.cache.tree_access import TreeAccess
from blockstore.gateway.fuse.operations import FuseDispatcher
from blockstore.gateway.fuse.protocol import FuseOp
from blockstore.gateway.fuse.state import MountState
from blockstore.ids import MiB
from tests.integration.simulation.test_mount_requests import read_file
from tests.support.simulation.mounts import SimKernel, mounted_tree, with_mount
from tests.support.waiting import async_wait_until


async def open_name(kernel, name: str, flags: int = 0) -> int:
    node = await kernel.look_up(1, name)
    return p.OPEN_OUT.unpack_from(
        await kernel.request(FuseOp.OPEN, node, p.OPEN_IN.pack(flags | os.O_RDWR, 0))
    )[0]


async def truncate_name(kernel, name: str, size: int) -> None:
    body = p.SETATTR_IN.pack(p.VALID_SIZE, 0, 0, size, *[0] * 12)
    await kernel.request(FuseOp.SETATTR, await kernel.look_up(1, name), body)


async def read(kernel, handle: int) -> bytes:
    return await kernel.request(FuseOp.READ, 0, p.READ_IN.pack(handle, 0, MiB, 0, 0, 0, 0))


async def write_at(tree, start: int, data: bytes) -> None:
    handle = await tree.open_file("/f", os.O_RDWR)
    await handle.write(start, memoryview(data))
    await handle.close()


async def delay_reports(kernel, monkeypatch) -> None:
    """Hold back the reports that the mount waits for, and let it trust its cache meanwhile."""
    await trio.sleep(1)
    request = type(kernel.session).request

    async def delayed(session, op, *arguments):
        if session is kernel.session and isinstance(op, Watch) and op.seconds:
            await trio.sleep_forever()
        return await request(session, op, *arguments)

    monkeypatch.setattr(type(kernel.session), "request", delayed)
    monkeypatch.setattr(inodes, "TRUST_SECONDS", 1e6)
    await trio.sleep(1)


@asynccontextmanager
async def second_mount(cluster, machine):
    async with cluster.open_store(machine) as store, mounted_tree(store) as kernel:
        yield kernel


@pytest.mark.parametrize("stored_by_fsync", [False, True])
@pytest.mark.parametrize("call", ["O_TRUNC", "truncate", "fallocate"])
def test_change_of_size_does_not_erase_later_writes(call, stored_by_fsync) -> None:
    async def work(kernel, tree, *_) -> None:
        await tree.write("/f", b"old")
        handle = await open_name(kernel, "f", os.O_TRUNC * (call == "O_TRUNC"))
        if call == "truncate":
            await truncate_name(kernel, "f", 1)
        elif call == "fallocate":
            await kernel.request(FuseOp.FALLOCATE, 0, p.FALLOCATE_IN.pack(handle, 0, 5, 0, 0))
        assert await tree.read("/f") == {"O_TRUNC": b"", "truncate": b"o", "fallocate": b"old\0\0"}[call]
        await write_at(tree, 10, b"theirs")
        await kernel.write(handle, b"mine")
        await kernel.close(handle)
        assert await tree.read("/f") == b"mine" + bytes(6) + b"theirs"

    with_mount(work, stored_by_fsync=stored_by_fsync)


def test_allocation_does_not_shrink_a_file_that_grows_during_the_call() -> None:
    async def work(kernel, tree, *_) -> None:
        async def grow() -> tuple[int, int]:
            await write_at(tree, 0, b"theirs")
            return MiB, MiB

        await tree.write("/f", b"")
        handle, kernel._operations._space = await open_name(kernel, "f"), grow
        await kernel.request(FuseOp.FALLOCATE, 0, p.FALLOCATE_IN.pack(handle, 0, 2, 0, 0))
        await kernel.close(handle)
        assert await tree.read("/f") == b"theirs"

    with_mount(work)


@pytest.mark.parametrize("is_alone", [False, True])
def test_truncating_an_empty_file_updates_its_time(is_alone) -> None:
    async def work(kernel, tree, *_) -> None:
        await tree.write("/stamp", b"")
        before = await tree.stat("/stamp")
        await kernel.close(await open_name(kernel, "stamp", os.O_TRUNC))
        assert (await tree.stat("/stamp")).st_mtime_ns > before.st_mtime_ns

    with_mount(work, is_alone=is_alone)


def test_new_file_outside_a_lease_exists_immediately() -> None:
    async def work(kernel, tree, *_) -> None:
        flags = os.O_CREAT | os.O_TRUNC | os.O_WRONLY
        await kernel.request(FuseOp.CREATE, 1, p.CREATE_IN.pack(flags, 0o644, 0, 0), b"f\0")
        assert await tree.exists("/f")

    with_mount(work)


@pytest.mark.parametrize("call", ["lookup", "listing", "read-only"])
def test_deferred_file_is_visible_to_writable_mounts(call) -> None:
    async def work(kernel, tree, machine, cluster) -> None:
        async with second_mount(cluster, machine) as other:
            await kernel.make_directory(1, "d")
            directory = await other.look_up(1, "d")
            await kernel.write(await kernel.create(directory, "f"), b"mine")
            assert not await tree.exists("/d/f")
            if call == "lookup":
                assert await read_file(other, await other.look_up(directory, "f")) == b"mine"
            elif call == "listing":
                assert await other.list(directory) == {"f"}
            else:
                reader = SimKernel(
                    FuseDispatcher(MountState(context_of(tree), is_fixed=True), None), tree._session
                )
                assert not await reader.list(await reader.look_up(1, "d"))
                with pytest.raises(FileNotFoundError):
                    await reader.look_up(directory, "f")

    with_mount(work)


@pytest.mark.parametrize("has_writes", [False, True])
@pytest.mark.parametrize("event", ["fsync", "open", "report"])
def test_open_file_shows_other_clients_writes(event, has_writes, monkeypatch) -> None:
    async def work(kernel, tree, *_) -> None:
        async def invalidate(node: int) -> None:
            invalidated.append(node)

        await tree.write("/f", b"....old")
        handle, invalidated = await open_name(kernel, "f"), []
        await trio.sleep(1)
        if event != "report":
            await delay_reports(kernel, monkeypatch)
        kernel._operations._state.invalidate_data = invalidate
        if has_writes:
            await kernel.write(handle, b"mine")
        await write_at(tree, 4, b"theirs")
        if event == "fsync":
            await kernel.sync(handle)
            assert invalidated
        elif event == "open":
            reply = await kernel.request(FuseOp.OPEN, await kernel.look_up(1, "f"), p.OPEN_IN.pack(0, 0))
            assert not p.OPEN_OUT.unpack_from(reply)[1] & p.OPEN_KEEP_CACHE
        else:
            await async_wait_until(lambda: invalidated, simulated_seconds=1)
        assert await read(kernel, handle) == (b"mine" if has_writes else b"....") + b"theirs"

    with_mount(work)


@pytest.mark.parametrize("call", ["O_TRUNC", "truncate"])
def test_outdated_lookup_does_not_truncate_a_renamed_file(call, monkeypatch) -> None:
    async def work(kernel, tree, *_) -> None:
        async def truncate() -> None:
            await (
                truncate_name(kernel, "f", 0) if call == "truncate" else open_name(kernel, "f", os.O_TRUNC)
            )

        await tree.write("/f", b"rotated")
        await delay_reports(kernel, monkeypatch)
        await open_name(kernel, "f")
        await tree.rename("/f", "/f.1")
        await tree.write("/f", b"new")
        with pytest.raises(OSError, match="Stale"):
            await truncate()
        await truncate()  # the kernel repeats the call
        assert [await tree.read(name) for name in ("/f", "/f.1")] == [b"", b"rotated"]

    with_mount(work)


def test_flush_follows_renames_that_were_not_reported_yet(monkeypatch) -> None:
    async def work(kernel, tree, *_) -> None:
        await tree.write("/f", b"")
        await delay_reports(kernel, monkeypatch)
        await kernel.write(handle := await open_name(kernel, "f"), b"mine")
        await tree.rename("/f", "/g")
        await tree.rename("/g", "/h")
        await kernel.close(handle)
        assert await tree.read("/h") == b"mine"

    with_mount(work)


def test_only_the_unlinking_mount_deletes_an_open_file() -> None:
    async def work(kernel, tree, machine, cluster) -> None:
        await tree.write("/f", b"content")
        async with second_mount(cluster, machine) as other:
            ours, theirs = await open_name(kernel, "f"), await open_name(other, "f")
            await kernel.unlink(1, "f")
            await other.sync(theirs)
            await other.close(theirs)
        await kernel.request(FuseOp.FALLOCATE, 0, p.FALLOCATE_IN.pack(ours, 0, 8, 0, 0))
        assert await read(kernel, ours) == b"content\0"

    with_mount(work)


@pytest.mark.parametrize(("name", "stored"), [("run.h5", b"mine"), ("run.db", b"")])
def test_caller_in_another_pid_namespace_writes_hdf5_files_synchronously(name, stored) -> None:
    async def work(kernel, tree, *_) -> None:
        await tree.write(name, b"")
        await kernel.write(await open_name(kernel, name), b"mine")
        assert await tree.read(name) == stored

    with_mount(work)


@pytest.mark.parametrize("call", ["fsync", "open"])
@pytest.mark.parametrize("delayed", ["invalidation", "lookup"])
def test_no_invalidation_of_a_seen_change_follows_the_reply(call, delayed, monkeypatch) -> None:
    """It would make the kernel ignore the size in the reply to the caller's next GETATTR."""

    async def work(kernel, tree, *_) -> None:
        async def delay(step: str) -> None:
            if step == delayed and not began.is_set():
                began.set()
                await trio.sleep(2)

        async def invalidate(node: int) -> None:
            await delay("invalidation")
            events.append("invalidation")

        async def find_late(*arguments):
            await delay("lookup")
            return await find(*arguments)

        await tree.write("/f", b"old")
        handle, events, began, find = await open_name(kernel, "f"), [], trio.Event(), TreeAccess.find
        await trio.sleep(1)
        kernel._operations._state.invalidate_data = invalidate
        monkeypatch.setattr(TreeAccess, "find", find_late)
        await write_at(tree, 3, b"new")
        await began.wait()
        if call == "open":
            await open_name(kernel, "f")
        else:
            await kernel.request(FuseOp.FSYNC, 0, p.HANDLE_IN.pack(handle) + bytes(8))
        events.append("reply")
        await trio.sleep(5)
        assert events[-1] == "reply"

    with_mount(work)
