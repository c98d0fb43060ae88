from __future__ import annotations

import errno

import pytest
import trio

from blockstore.gateway.fuse import protocol
from blockstore.gateway.fuse.cache.tree_access import TreeAccess
from blockstore.gateway.fuse.handlers.locks import UNLOCK, WRITE
from blockstore.gateway.fuse.protocol import FuseOp
from tests.support.seeds import seeds
from tests.support.simulation.mounts import fill, try_dead_mount, try_seed, with_mount

SLEEP_SECONDS = 60.0


@pytest.mark.parametrize("seed", [112, 634425433, *seeds(2)])
def test_exclusive_create_has_one_winner(seed: int) -> None:
    assert try_seed(seed) > 10


def test_directory_lease_of_dead_mount_expires() -> None:
    assert 20 < try_dead_mount() < 45


def test_recalled_directory_keeps_the_names_of_its_open_files() -> None:
    async def work(kernel, tree, *_) -> None:
        await kernel.make_directory(1, "d")
        handle = await kernel.create(await kernel.look_up(1, "d"), "lock")
        with pytest.raises(FileExistsError):
            await tree.write("/d/lock", b"theirs", exclusive=True)
        await kernel.close(handle)

    with_mount(work)


def test_suspended_mount_resumes_after_losing_its_lease() -> None:
    """Another client writes to the leased directory and thereby breaks the lease."""

    async def work(kernel, tree, machine, _) -> None:
        await kernel.make_directory(1, "d")
        directory = await kernel.look_up(1, "d")
        machine.freeze()
        await tree.write("/d/theirs", b"1", timeout=SLEEP_SECONDS)
        machine.thaw()
        await kernel.make_directory(directory, "mine")
        handle = await kernel.create(directory, "f")
        await kernel.write(handle, b"2")
        await kernel.close(handle)
        assert {entry.name for entry in await tree.scandir("/d")} == {"f", "mine", "theirs"}
        assert await tree.read("/d/f") == b"2"

    with_mount(work)


@pytest.mark.parametrize("who_notices", ["the close", "another call"])
def test_file_created_before_suspension_is_not_recreated(who_notices, monkeypatch) -> None:
    """Another client creates and removes the same lock file in the meantime."""
    spot = TreeAccess.resolve

    async def while_the_lock_is_taken_anew(access, *arguments, **options):
        await access.check_guards()
        return await spot(access, *arguments, **options)

    async def work(kernel, tree, machine, _) -> None:
        await kernel.make_directory(1, "d")
        handle = await kernel.create(await kernel.look_up(1, "d"), "lock")
        machine.freeze()
        await tree.write("/d/lock", b"theirs", exclusive=True, timeout=SLEEP_SECONDS)
        await tree.unlink("/d/lock")
        if who_notices == "another call":
            monkeypatch.setattr(TreeAccess, "resolve", while_the_lock_is_taken_anew)
        machine.thaw()
        with pytest.raises(OSError, match=r"\[Errno 5\]"):
            await kernel.close(handle)
        assert not await tree.exists("/d/lock")

    with_mount(work)


def test_lost_lock_can_be_reacquired_after_unlock() -> None:
    async def work(kernel, tree, machine, _) -> None:
        await tree.write("/f", b"1")
        handle = await kernel.open(await kernel.look_up(1, "f"))
        await kernel.lock(handle, WRITE)
        machine.freeze()
        async with tree.locked("/f", wait=SLEEP_SECONDS):
            await tree.write("/f", b"2")
        machine.thaw()
        await kernel.write(handle, b"3")
        with pytest.raises(OSError, match=r"\[Errno 5\]"):
            await kernel.sync(handle)
        with pytest.raises(OSError) as caught:  # noqa: PT011
            await kernel.lock(handle, UNLOCK)
        assert caught.value.errno in (errno.ENOLCK, errno.EIO)
        await kernel.lock(handle, WRITE)
        assert await tree.read("/f") == b"2"

    with_mount(work)


def test_enospc_on_one_file_does_not_affect_others() -> None:
    async def work(kernel, tree, _, cluster) -> None:
        await kernel.make_directory(1, "d")
        directory = await kernel.look_up(1, "d")
        handle = await kernel.create(directory, "there")
        await kernel.write(handle, b"1" * 100_000)
        await kernel.close(handle)
        fill(cluster)
        handles = [await kernel.create(directory, name) for name in ("new", "removed")]
        for handle in handles:
            await kernel.write(handle, b"2" * 500_000)
            with pytest.raises(OSError, match=r"\[Errno 28\]"):
                await kernel.sync(handle)
        assert await kernel.list(directory) == {"new", "removed", "there"}
        await kernel.unlink(directory, "there")
        await kernel.unlink(directory, "removed")
        assert await kernel.list(directory) == {"new"}
        await kernel.make_directory(directory, "other")
        await kernel.unlink(directory, "other", FuseOp.RMDIR)
        await kernel.close(handles[1])
        with pytest.raises(OSError, match=r"\[Errno 28\]"):
            await kernel.close(handles[0])
        assert await kernel.list(directory) == {"new"}
        assert await tree.read("/d/new") == b""
        await kernel.unlink(directory, "new")
        await kernel.unlink(1, "d", FuseOp.RMDIR)

    with_mount(work)


@pytest.mark.parametrize("is_locked", [False, True])
def test_data_refused_at_the_last_close_is_not_stored_later(is_locked) -> None:
    """A background refresh can hold the file's lock when RELEASE arrives."""

    async def work(kernel, tree, *_) -> None:
        await tree.write("/f", b"old")
        handle = await kernel.open(await kernel.look_up(1, "f"))
        await kernel.write(handle, b"new" * 10_000)
        await tree.set_quota(bytes=1)
        with pytest.raises(OSError, match=r"\[Errno 28\]"):
            await kernel.request(FuseOp.FLUSH, 0, protocol.FLUSH_IN.pack(handle, 0, 0, 1))
        await tree.set_quota()
        lock = kernel._operations._state.handle(handle).file.busy if is_locked else trio.Lock()
        async with trio.open_nursery() as nursery, lock:
            nursery.start_soon(kernel.request, FuseOp.RELEASE, 0, protocol.RELEASE_IN.pack(handle, 0, 0, 1))
            await tree.stat("/f")  # RELEASE arrives during this request
        assert await tree.read("/f") == b"old"
        with pytest.raises(OSError, match=r"\[Errno 5\]"):
            await kernel.sync(await kernel.open(await kernel.look_up(1, "f")))

    with_mount(work)


def test_data_under_a_lost_lock_is_uploaded_only_once() -> None:
    async def work(kernel, tree, machine, cluster) -> None:
        await tree.write("/f", b"1")
        handle = await kernel.open(await kernel.look_up(1, "f"))
        await kernel.lock(handle, WRITE)
        machine.freeze()
        async with tree.locked("/f", wait=SLEEP_SECONDS):
            await tree.write("/f", b"2")
        machine.thaw()
        await kernel.write(handle, b"3" * 100_000)
        links = cluster.world.links
        links.rates[machine.name] = 1e9
        for is_first in (True, False, False):
            links.sent_bytes.clear()
            with pytest.raises(OSError, match=r"\[Errno 5\]"):
                await kernel.sync(handle)
            assert (links.sent_bytes[machine.name] > 100_000) == is_first
        with pytest.raises(OSError):  # noqa: PT011
            await kernel.lock(handle, UNLOCK)
        assert await tree.read("/f") == b"2"

    with_mount(work)
