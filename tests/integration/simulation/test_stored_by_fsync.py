"""A mount with `--stored-by-fsync` on a simulated cluster. Batches are stored only on demand by default."""

from __future__ import annotations

import errno
from functools import partial

import pytest
import trio

from blockstore.errors import NoSpace
from blockstore.gateway.fuse import protocol as p
from blockstore.gateway.fuse.cache import batching, tree_access
from blockstore.gateway.fuse.handlers.locks import UNLOCK, WRITE
from blockstore.gateway.fuse.protocol import FuseOp
from tests.support.simulation.mounts import SimKernel, with_mount

with_batching_mount = partial(with_mount, stored_by_fsync=True)


@pytest.fixture(autouse=True)
def _no_timer(monkeypatch) -> None:
    monkeypatch.setattr(batching, "BATCH_DELAY_SECONDS", 1e6)


async def begin(kernel: SimKernel) -> int:
    """Create the directory /d, which the mount leases, and return its node."""
    await kernel.make_directory(1, "d")
    await trio.sleep(1)  # the inode cache is trusted after the first watch
    return await kernel.look_up(1, "d")


async def write(kernel: SimKernel, directory: int, name: str, data: bytes = b"mine") -> None:
    handle = await kernel.create(directory, name)
    await kernel.write(handle, data)
    await kernel.close(handle)


async def sync(kernel: SimKernel) -> None:
    await kernel.request(FuseOp.FSYNCDIR, 1, p.FSYNC_IN.pack(0, 0, 0))


async def rename(kernel: SimKernel, directory: int, source: bytes, target: bytes) -> None:
    await kernel.request(FuseOp.RENAME, directory, p.RENAME_IN.pack(directory), source, b"\0", target, b"\0")


async def names(tree) -> set[str]:
    return {entry.name for entry in await tree.scandir("/d")}


def test_many_changes_take_one_commit(monkeypatch) -> None:
    commit, commits = tree_access.commit, []

    async def counted(session, change, timeout):
        commits.append(change)
        return await commit(session, change, timeout)

    async def work(kernel, tree, *_) -> None:
        directory = await begin(kernel)
        monkeypatch.setattr(tree_access, "commit", counted)
        await kernel.make_directory(directory, "sub")
        for number in range(50):
            await write(kernel, await kernel.look_up(directory, "sub"), str(number))
        await kernel.unlink(await kernel.look_up(directory, "sub"), "0")
        await sync(kernel)
        assert len(commits) == 1
        assert len(list(await tree.scandir("/d/sub"))) == 49

    with_batching_mount(work)


@pytest.mark.parametrize("event", ["fsync", "fsyncdir", "rename", "unlock", "close", "large write", "recall"])
def test_pending_changes_are_stored_first(event: str) -> None:
    async def work(kernel, tree, *_) -> None:
        await tree.write("/other", b"")
        handle = await kernel.open(await kernel.look_up(1, "other"))
        if event in ("unlock", "close"):
            await kernel.lock(handle, WRITE)
        directory = await begin(kernel)
        await write(kernel, directory, "f")
        assert await names(tree) == set()
        match event:
            case "fsync":
                await kernel.sync(handle)
            case "fsyncdir":
                await sync(kernel)
            case "rename":
                await rename(kernel, 1, b"other", b"renamed")
            case "unlock":
                await kernel.lock(handle, UNLOCK)
            case "close":
                await kernel.close(handle)
            case "large write":
                await kernel.request(FuseOp.WRITE, 0, p.WRITE_IN.pack(handle, 1 << 21, 1, 0, 0, 0, 0), b"x")
                await kernel.close(handle)
            case _:
                with pytest.raises(FileExistsError):
                    await tree.write("/d/f", b"theirs", exclusive=True)
        assert await tree.read("/d/f") == b"mine"

    with_batching_mount(work)


def test_unbatched_change_follows_pending_changes() -> None:
    async def work(kernel, tree, *_) -> None:
        await write(kernel, await begin(kernel), "f")
        await kernel.make_directory(1, "unleased")
        assert await tree.exists("/unleased")
        assert await names(tree) == {"f"}

    with_batching_mount(work)


def test_timer_stores_without_fsync(monkeypatch) -> None:
    monkeypatch.setattr(batching, "BATCH_DELAY_SECONDS", 0.02)

    async def work(kernel, tree, *_) -> None:
        await write(kernel, await begin(kernel), "f")
        await trio.sleep(1)
        assert await names(tree) == {"f"}

    with_batching_mount(work)


async def chmod(kernel: SimKernel, node: int, mode: int) -> None:
    await kernel.request(FuseOp.SETATTR, node, p.SETATTR_IN.pack(p.VALID_MODE, *[0] * 10, mode, 0, 0, 0, 0))


async def begin_shared(kernel: SimKernel) -> tuple[int, int]:
    """Store /d/shared, and return the nodes of the directory and the file."""
    directory = await begin(kernel)
    await write(kernel, directory, "shared")
    await sync(kernel)
    return directory, await kernel.look_up(directory, "shared")


@pytest.mark.parametrize("after_chmod", [False, True])
def test_conflicting_unlink_is_skipped_and_reported_once(caplog, after_chmod: bool) -> None:
    async def work(kernel, tree, *_) -> None:
        directory, node = await begin_shared(kernel)
        await write(kernel, directory, "before")
        if after_chmod:
            await chmod(kernel, node, 0o600)
        await kernel.unlink(directory, "shared")
        await write(kernel, directory, "after")
        await tree.write("/d/shared", b"theirs")
        await rename(kernel, directory, b"before", b"renamed")
        with pytest.raises(OSError, match=r"\[Errno 5\]"):
            await sync(kernel)
        await write(kernel, directory, "later")
        await sync(kernel)
        assert await names(tree) == await kernel.list(directory) == {"renamed", "shared", "after", "later"}
        assert await tree.read("/d/shared") == b"theirs"
        assert await tree.check() == ([], 0)

    with_batching_mount(work)
    assert "change_skipped path='/d/shared'" in caplog.text


@pytest.mark.parametrize("event", ["write", "link", "chmod directory"])
def test_conflicting_chmod_applies_to_the_newer_version(event: str) -> None:
    async def work(kernel, tree, *_) -> None:
        directory, node = await begin_shared(kernel)
        await chmod(kernel, node, 0o600)
        await chmod(kernel, directory, 0o700)
        await write(kernel, directory, "after")
        await tree.write("/d/shared", b"theirs")
        if event == "link":
            await tree.link("/d/shared", "/link")
        elif event == "chmod directory":
            await tree.set_attributes("/d", mode=0o750)
        await sync(kernel)
        assert await tree.read("/d/shared") == b"theirs"
        assert (await tree.stat("/d/shared")).st_mode & 0o777 == 0o600
        assert (await tree.stat("/d")).st_mode & 0o777 == 0o700
        assert await names(tree) == {"shared", "after"}
        assert await tree.check() == ([], 0)

    with_batching_mount(work)


def test_unlink_of_a_file_that_is_gone_is_no_error() -> None:
    async def work(kernel, tree, *_) -> None:
        directory, _ = await begin_shared(kernel)
        await kernel.unlink(directory, "shared")
        await write(kernel, directory, "after")
        await tree.unlink("/d/shared")
        await sync(kernel)
        assert await names(tree) == {"after"}
        assert await tree.check() == ([], 0)

    with_batching_mount(work)


def test_delayed_chmod_spares_another_file_of_the_same_name() -> None:
    async def work(kernel, tree, *_) -> None:
        await tree.write("/new", b"theirs")
        _, node = await begin_shared(kernel)
        await chmod(kernel, node, 0o400)
        await tree.rename("/new", "/d/shared")
        with pytest.raises(OSError, match=r"\[Errno 5\]"):
            await sync(kernel)
        assert (await tree.stat("/d/shared")).st_mode & 0o777 != 0o400

    with_batching_mount(work)


def test_chmod_of_a_renamed_file_is_reported(caplog) -> None:
    async def work(kernel, tree, *_) -> None:
        directory, node = await begin_shared(kernel)
        await chmod(kernel, node, 0o600)
        await write(kernel, directory, "after")
        await tree.rename("/d/shared", "/moved")
        with pytest.raises(OSError, match=r"\[Errno 5\]"):
            await sync(kernel)
        assert await names(tree) == {"after"}

    with_batching_mount(work)
    assert "change_skipped path='/d/shared'" in caplog.text


def test_file_that_was_opened_before_its_unlink_was_skipped_spares_other_files() -> None:
    async def work(kernel, tree, *_) -> None:
        directory, _ = await begin_shared(kernel)
        await kernel.unlink(directory, "shared")
        handle = await kernel.create(directory, "shared")
        await tree.write("/d/shared", b"theirs")
        with pytest.raises(OSError, match=r"\[Errno 5\]"):
            await sync(kernel)
        await trio.sleep(0.5)
        kernel._operations._state.access.inode_cache.clear()  # as after missed change reports
        with pytest.raises(FileExistsError):
            await kernel.close(handle)
        await write(kernel, directory, "after")
        await sync(kernel)
        assert await names(tree) == {"shared", "after"}

    with_batching_mount(work)


def test_name_of_a_skipped_unlink_is_not_created_in_a_batch() -> None:
    async def work(kernel, tree, *_) -> None:
        directory, _ = await begin_shared(kernel)
        await kernel.unlink(directory, "shared")
        await tree.write("/d/shared", b"theirs")
        with pytest.raises(FileExistsError):
            await kernel.make_directory(directory, "shared")

    with_batching_mount(work)


def test_unlink_is_not_batched_where_another_client_is_writing() -> None:
    async def work(kernel, tree, *_) -> None:
        directory, _ = await begin_shared(kernel)
        await tree.write("/d/shared", b"theirs")
        await trio.sleep(0.5)
        await kernel.unlink(directory, "shared")
        assert await names(tree) == set()

    with_batching_mount(work)


def test_full_store_does_not_delete_the_original_of_a_lost_copy(monkeypatch, caplog) -> None:
    commit = tree_access.commit

    async def refuse_data(session, change, timeout):
        if change.values:
            raise NoSpace("any disk")
        return await commit(session, change, timeout)

    async def work(kernel, tree, *_) -> None:
        directory = await begin(kernel)
        await write(kernel, directory, "original")
        await sync(kernel)
        monkeypatch.setattr(tree_access, "commit", refuse_data)
        await write(kernel, directory, "copy")
        await kernel.unlink(directory, "original")
        with pytest.raises(OSError, match=r"\[Errno 28\]") as caught:
            await sync(kernel)
        assert caught.value.errno == errno.ENOSPC
        assert await names(tree) == {"original"}

    with_batching_mount(work)
    assert "change_discarded path='/d/copy'" in caplog.text


def test_mount_that_lost_its_lock_while_idle_keeps_working() -> None:
    async def work(kernel, tree, machine, _) -> None:
        directory = await begin(kernel)
        machine.freeze()
        await tree.write("/d/theirs", b"1", timeout=60.0)
        machine.thaw()
        await kernel.make_directory(directory, "mine")
        await sync(kernel)
        assert await names(tree) == {"mine", "theirs"}

    with_batching_mount(work)


def test_file_that_stays_open_shows_later_writes_of_other_clients() -> None:
    async def work(kernel, tree, *_) -> None:
        directory = await begin(kernel)
        handle = await kernel.create(directory, "f")
        await kernel.write(handle, b"1")
        await kernel.sync(handle)
        await tree.write("/d/f", b"theirs")
        second = await kernel.open(await kernel.look_up(directory, "f"))
        assert await kernel.request(FuseOp.READ, 0, p.READ_IN.pack(second, 0, 9, 0, 0, 0, 0)) == b"theirs"

    with_batching_mount(work)
