"""A removed file stays readable while a mount has it open, and its space is freed afterward."""

import errno
import time

import pytest
import trio

from blockstore.gateway.fuse.cache.cached_lookups import CachedLookups
from blockstore.ids import KiB, MiB
from blockstore.trees import orphans
from tests.support.seeds import seeds
from tests.support.simulation.held_files import FAULTS, SIZES, try_seed, with_held_files


@pytest.mark.parametrize("faults", [(), FAULTS], ids=["calm", "faults"])
@pytest.mark.parametrize("seed", seeds(1))
def test_random_removals(seed, faults):
    assert try_seed(seed, faults)["reads"] > 20


async def open_everywhere(files, size=SIZES[2]):
    await files.create("f", size)
    for mount in files.mounts:
        await files.open(mount)


async def read_first(mount):
    result = await mount.call(mount.read, mount.descriptors[0])
    return result.errno if isinstance(result, OSError) else result == mount.descriptors[0].content


@pytest.mark.parametrize("keys_max", [1_000, 3], ids=["one-commit", "several-commits"])
def test_repeated_release_leaves_the_other_holds(keys_max, monkeypatch):
    monkeypatch.setattr(orphans, "BATCH_KEYS_MAX", keys_max)

    async def work(files):
        await open_everywhere(files)
        await files.tree.unlink("/f")
        *others, last = files.mounts
        ino = last.descriptors[0].ino
        for mount in others:
            await mount.call(mount.close, mount.descriptors[0])
            for _ in range(2):  # A successor cannot know whether its predecessor has released the file.
                await mount.call(mount.state.access.holds.release, ino)
        assert await read_first(last) is True
        await files.close_all()
        assert await files.list_leftovers() == []

    with_held_files(work)


@pytest.mark.parametrize("is_during_hold", [False, True])
def test_hold_is_released_after_a_cached_lookup_of_the_old_name(is_during_hold):
    async def work(files):
        await open_everywhere(files)
        mount = files.mounts[0]
        node = mount.state.nodes.find(mount.descriptors[0].ino)
        old_key = node.storage_key
        async with trio.open_nursery() as nursery:
            nursery.start_soon(files.tree.unlink, "/f")
            while node.storage_key == old_key or not (is_during_hold or node.access.holds.is_held(node.ino)):  # noqa: ASYNC110
                await trio.sleep(0.0001)
            mount.state.nodes.note(node.access, node.file.inode, old_key)
            await mount.call(mount.close, mount.descriptors[0])
        await files.close_all()
        assert await files.list_leftovers() == []

    with_held_files(work)


@pytest.mark.parametrize("size", [KiB, *SIZES])
@pytest.mark.parametrize("how", ["rmtree", "last-link", "open-elsewhere"])
def test_every_kind_of_removal_waits_for_the_holds(how, size):
    async def work(files):
        tree, (mount, *_) = files.tree, files.mounts
        await files.create("f", size)
        await tree.mkdir("/d")
        await (tree.link if how == "last-link" else tree.rename)("/f", "/d/f")
        if how == "last-link":
            await tree.unlink("/f")
        directory = await mount.call(mount.kernel.look_up, 1, "d")
        await mount.call(mount.open, "f", files.contents, directory)
        handle = await tree.open_file("/d/f", 0) if how == "open-elsewhere" else None
        await (tree.rmtree("/d") if how == "rmtree" else tree.unlink("/d/f"))
        if handle is not None:
            await handle.close()
        await trio.sleep(3)
        assert await read_first(mount) is True
        await files.close_all()
        assert await files.list_leftovers() == []

    with_held_files(work)


def test_paused_mount_delays_a_removal_briefly_and_gets_an_error():
    async def work(files):
        await open_everywhere(files)
        paused, running, _ = files.mounts
        paused.machine.freeze()
        with trio.fail_after(3):
            await files.tree.unlink("/f")
        assert await read_first(running) is True
        for mount in files.mounts[1:]:
            await mount.call(mount.close, mount.descriptors[0])
        paused.machine.thaw()
        assert await read_first(paused) == errno.ESTALE
        assert await files.list_leftovers() == []

    with_held_files(work)


def test_file_that_is_removed_during_the_open_is_not_opened(monkeypatch):
    async def work(files):
        async def remove_meanwhile(*_):
            monkeypatch.undo()
            await files.tree.unlink("/f")

        await files.create("f", SIZES[1])
        monkeypatch.setattr(CachedLookups, "verify", remove_meanwhile)
        mount = files.mounts[0]
        assert isinstance(await mount.call(mount.open, "f", files.contents), FileNotFoundError)

    with_held_files(work)


def test_mount_does_not_delete_the_orphan_of_an_earlier_release(monkeypatch):
    monkeypatch.setattr("blockstore.trees.context.add_first_holds", lambda *_: None)

    async def work(files):
        await open_everywhere(files, SIZES[1])
        await files.tree.open_file("/f", 0)
        await files.tree.unlink("/f")
        stored = await files.list_leftovers()
        assert [await read_first(mount) for mount in files.mounts] == [True] * 3
        await files.close_all()
        assert await files.list_leftovers() == stored != []

    with_held_files(work)


def test_renewed_hold_outlasts_the_expiry_of_a_dead_one(monkeypatch):
    async def work(files):
        await open_everywhere(files)
        await files.tree.unlink("/f")
        *dead, reader = files.mounts
        for mount in dead:
            await mount.kill()
        now = time.time()
        for n_days in (5, 10, 15):
            monkeypatch.setattr(time, "time", lambda n_days=n_days: now + n_days * 86_400)
            await orphans.reclaim_expired_orphans(files.tree._session, 60.0)
            [file] = reader.state.files
            await reader.call(lambda file=file: reader.state.access.holds.take(file.node, renews=True))
        assert await read_first(reader) is True
        await files.close_all()
        monkeypatch.setattr(time, "time", lambda: now + 23 * 86_400)
        await orphans.reclaim_expired_orphans(files.tree._session, 60.0)
        assert await files.list_leftovers() == []

    with_held_files(work)


def test_holder_reads_no_holes_during_an_offline_repair(monkeypatch):
    async def work(files):
        await open_everywhere(files)
        await files.tree.unlink("/f")
        reader, results = files.mounts[2], []

        async def drop_and_read(*arguments):
            await orphans.drop_spans(*arguments)
            results.append(await read_first(reader))

        monkeypatch.setattr("blockstore.trees.check.drop_spans", drop_and_read)
        for mount in files.mounts[:2]:
            await mount.call(mount.kernel._operations.locks.mount_lock.exit)
        await files.tree.check(repair=True, offline=True)
        assert results == [errno.ESTALE]

    with_held_files(work)


def test_rollback_leaves_no_hold_beyond_the_expiry():
    async def work(files):
        await open_everywhere(files, 2 * MiB)
        await files.tree.snapshot("before")
        await files.tree.unlink("/f")
        await files.tree.rollback("before")
        await files.close_all()
        await files.expire()
        assert await files.tree.read("/f") == next(iter(files.contents.values()))
        await files.tree.unlink("/f")
        assert await files.list_leftovers() == []

    with_held_files(work)


def test_failed_open_releases_its_hold(monkeypatch):
    async def work(files):
        await files.create("f", SIZES[2])
        mount = files.mounts[0]

        async def remove_and_fail(ino):
            await files.tree.unlink("/f")
            assert mount.state.access.holds.is_held(ino)
            raise OSError(errno.EIO, "The open has failed.")

        with monkeypatch.context() as patch:
            patch.setattr(mount.state.page_drops, "wait", remove_and_fail)
            await files.open(mount)
        assert not mount.descriptors
        assert await files.list_leftovers() == []

    with_held_files(work)
