"""Snapshots, clones and the index do not turn garbage into data (invariant 22)."""

import itertools
from contextlib import suppress
from functools import partial

import pytest
import trio

from blockstore.errors import NoSpace
from blockstore.ids import GiB, KiB, MiB
from tests.support.simulation.aging import AgedVolume, count_used_bytes, run_aged

METADATA = {"note": "x" * 7 * KiB}


@pytest.mark.parametrize("kind", ["device", "file"])
def test_rolling_snapshot_keeps_no_overridden_bases(kind):
    async def script(case, capacity):
        aged = await AgedVolume(case.store, kind, 0.59 * capacity).create()
        await aged.overwrite(0.7, n_snapshots=1)
        await aged.verify()

    run_aged(script, GiB)


@pytest.mark.parametrize("kind", ["device", "file"])
def test_merges_waste_little_under_snapshots_that_stay(kind):
    async def script(case, capacity):
        aged = await AgedVolume(case.store, kind, 0.6 * capacity).create()
        await aged.overwrite(0.3, n_snapshots=1_000)
        await trio.sleep(20)
        assert count_used_bytes(case) < 1.1 * (1.3 * 0.6) * capacity
        await aged.verify()

    run_aged(script)


@pytest.mark.parametrize("delay_seconds", [0.0, 0.7, 1.4])
def test_put_after_deleting_snapshots_waits_for_their_purge(delay_seconds):
    async def script(case, capacity):
        bucket, value = await case.store.create_bucket("full"), bytes(range(256)) * (capacity // 50 // 256)
        with suppress(NoSpace):
            for number in itertools.count():
                await bucket.put("value", value)
                await bucket.snapshot(f"s{number}")
        await trio.sleep(10)
        with suppress(NoSpace):  # Take what background work has freed since.
            for number in itertools.count():
                await bucket.put(str(number), value)
        await trio.sleep(delay_seconds)
        for number in range(10):
            await bucket.delete_snapshot(f"s{number}")
        await bucket.put("value", value[::-1])
        assert await bucket.get("value") == value[::-1]

    run_aged(script, GiB)


async def load_with_garbage(case, n_bytes):
    aged = await AgedVolume(case.store, "bucket", n_bytes).create()
    await aged.delete_share(0.4)
    await aged.snapshot("rescue")
    return aged


def test_clone_freezes_no_garbage_beyond_the_usable_share():
    async def script(case, capacity):
        aged = await load_with_garbage(case, 0.78 * capacity)
        await aged.clone("rescue", "clone")
        other = await AgedVolume(case.store, "bucket", 0.2 * capacity, name="other").create()
        await other.overwrite(1)
        await aged.verify()
        await other.verify()

    run_aged(script, GiB)


def test_clone_with_enough_space_moves_nothing():
    async def script(case, capacity):
        aged = await load_with_garbage(case, 0.3 * capacity)
        await aged.clone("rescue", "clone")
        assert (await aged.volume.facts())["packed_bytes"] == 0
        await aged.verify()

    run_aged(script)


def test_clone_outlives_a_source_whose_values_moved_after_the_snapshot():
    async def script(case, capacity):
        aged = await load_with_garbage(case, 0.5 * capacity)
        table = case.service("aged").state.chunks
        original = {chunk for chunk, entry in table.entries() if entry.live_bytes}
        other = await AgedVolume(case.store, "bucket", 0.5 * capacity, name="other").create()
        await other.overwrite(0.5)
        await aged.clone("rescue", "clone")
        assert len([chunk for chunk in original if table.find(chunk)]) <= 1, "the values have moved"
        await aged.delete_snapshot("rescue")
        await case.store.delete_bucket("aged")
        await other.overwrite(0.5)
        await trio.sleep(30)
        case.cluster.kill(case.cluster.nodes[0], power=True)
        case.cluster.start(case.cluster.nodes[0])
        await aged.verify_view(await aged.open("clone"), aged.clones["clone"])

    run_aged(script)


async def fill_with(change):
    """Call `change(0)`, `change(1)` and so on, and return the number of calls that fitted."""
    with pytest.raises(NoSpace):  # noqa: PT012
        for n_changes in itertools.count():
            await change(n_changes)
    return n_changes


async def fill_and_empty_bucket(store, value):
    bucket = await store.create_bucket("small", policy="replicated(1)")

    async def put(n):
        if value:
            await bucket.put(str(n), value, metadata=METADATA)
        else:
            async with bucket.batch() as batch:
                batch.put(str(n), value, metadata=METADATA)

    n_objects = await fill_with(put)
    for start in range(0, n_objects + 1, 20):
        await bucket.delete_many(map(str, range(start, start + 20)))


async def fill_and_empty_tree(store):
    tree = await store.create_file_tree("small", policy="replicated(1)")
    for n in range(await fill_with(lambda n: tree.write(f"/{n:0250}", b""))):
        await tree.unlink(f"/{n:0250}")


async def fill_and_empty_markers(store):
    bucket = await store.create_bucket("small", policy="replicated(1)")
    await bucket.set_versioning(True)

    async def add(n):
        await bucket.put(f"{n:0900}", b"")
        await bucket.delete(f"{n:0900}")

    await fill_with(add)
    for version in [version async for version in bucket.versions()]:
        await bucket.delete_version(version.name, version.id)


FILLERS = {
    "tiny objects": partial(fill_and_empty_bucket, value=bytes(100)),
    "empty objects": partial(fill_and_empty_bucket, value=b""),
    "empty files": fill_and_empty_tree,
    "delete markers": fill_and_empty_markers,
}


@pytest.mark.parametrize("entries", FILLERS)
def test_index_of_deleted_entries_is_reclaimed(entries):
    async def script(case, capacity):
        aged = await AgedVolume(case.store, "bucket", capacity * 464 / 720).create()
        await FILLERS[entries](case.store)
        other = await AgedVolume(case.store, "bucket", 0.06 * capacity, name="other").create()
        await aged.verify()
        await other.verify()

    run_aged(script, 720 * MiB)
