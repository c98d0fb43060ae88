"""When the gateway fetches, trusts and releases a snapshot's index, in simulated time."""

from __future__ import annotations

import gc
import weakref
from types import SimpleNamespace

import pytest
import trio

from blockstore.codec.messages import Entry, KeyPage, SnapshotRecord
from blockstore.errors import NotFound, Unavailable
from blockstore.gateway.objects import snapshot_indexes
from blockstore.gateway.objects.snapshot_indexes import SnapshotIndexes


class ListingOwner:
    """A session with one snapshot, whose index takes a little more than 100 KB per page."""

    name = "photos"

    def __init__(self, volume=1, n_pages=1, keys=100):
        self.volume, self.n_pages = volume, n_pages
        self.cluster = SimpleNamespace(cluster_id="cluster", nodes=SimpleNamespace())
        self.records = [SnapshotRecord("monday", 7, 1.0, keys=keys)]
        self.n_checks = self.n_listings = 0
        self.delay_seconds, self.is_down = 0.001, False

    async def fetch_view(self, timeout):
        return self

    async def request(self, op, timeout):
        self.n_checks += 1
        records = self.records
        await trio.sleep(self.delay_seconds)
        if self.is_down:
            raise Unavailable("The owner is down.")
        return SimpleNamespace(snapshots=records)

    async def fetch_page(self, op, timeout):
        self.n_listings += 1
        await trio.sleep(0.01)
        page = int(op.start or b"0")
        entries = tuple(Entry(b"%d/%03d" % (page, n), 1, bytes(1_000), 0, 0, ()) for n in range(100))
        return KeyPage(entries, page + 1 < self.n_pages, op.at, b"%d" % (page + 1))


@pytest.fixture
async def indexes(nursery):
    return SnapshotIndexes(nursery)


async def read(indexes, owner, n_reads=1):
    """Return the reader that the last of the reads gets."""
    return [await indexes.resolve(owner, "monday") for _ in range(n_reads)][-1][1]


async def test_only_heavy_reading_fetches_an_index(indexes, autojump_clock):
    small, large = ListingOwner(), ListingOwner(2, keys=25_000)
    assert not await read(indexes, small, 150)
    await trio.sleep(61)
    assert not await read(indexes, small, 150)
    assert await read(indexes, small, 100)
    assert not await read(indexes, large, 450)
    assert await read(indexes, large, 100)
    assert small.n_listings == large.n_listings == 1


async def test_concurrent_reads_share_one_check_per_second(indexes, autojump_clock):
    owner = ListingOwner()
    assert await read(indexes, owner, 250)
    owner.n_checks = 0
    for _ in range(30):
        await trio.sleep(0.1)
        async with trio.open_nursery() as readers:
            for _ in range(20):
                readers.start_soon(read, indexes, owner)
    assert owner.n_checks == 3


@pytest.mark.parametrize(("sequence", "created"), [(7, 2.0), (8, 1.0)])
async def test_reused_name_takes_effect_within_a_second(indexes, autojump_clock, sequence, created):
    owner = ListingOwner()
    assert await read(indexes, owner, 250)
    owner.records = [SnapshotRecord("monday", sequence, created)]
    await trio.sleep(1)
    assert await indexes.resolve(owner, "monday") == (sequence, None)


async def test_slow_response_does_not_extend_the_second(indexes, autojump_clock):
    owner = ListingOwner()
    assert await read(indexes, owner, 250)
    await trio.sleep(1)
    owner.delay_seconds = 2
    assert await read(indexes, owner)
    owner.records = []
    with pytest.raises(NotFound):
        await read(indexes, owner)


async def test_unconfirmed_index_is_kept_but_not_used(indexes, autojump_clock):
    owner = ListingOwner()
    assert await read(indexes, owner, 250)
    owner.is_down = True
    await trio.sleep(1)
    with pytest.raises(Unavailable):
        await read(indexes, owner)
    owner.is_down = False
    assert await read(indexes, owner)


@pytest.mark.parametrize(("limit", "value"), [("TOTAL_BYTES_MAX", 150_000), ("INDEXES_MAX", 1)])
async def test_only_an_unused_index_yields_at_a_limit(indexes, autojump_clock, monkeypatch, limit, value):
    monkeypatch.setattr(snapshot_indexes, limit, value)
    first, second = ListingOwner(1), ListingOwner(2)
    assert await read(indexes, first, 250)
    assert not await read(indexes, second, 250)
    assert await read(indexes, first)
    await trio.sleep(61)
    assert await read(indexes, second, 250)
    assert not await read(indexes, first)


async def test_oversized_index_is_abandoned_early(indexes, autojump_clock, monkeypatch):
    monkeypatch.setattr(snapshot_indexes, "TOTAL_BYTES_MAX", 150_000)
    owner = ListingOwner(n_pages=9)
    assert not await read(indexes, owner, 700)
    assert owner.n_listings == 2


async def test_stale_and_idle_indexes_are_freed_without_a_collection(
    indexes, autojump_clock, monkeypatch, request
):
    monkeypatch.setattr("blockstore.client.reads.snapshot_index.SPILL_BYTES", 0)
    if gc.isenabled():
        request.addfinalizer(gc.enable)
    gc.disable()
    owner = ListingOwner()
    reader = await read(indexes, owner, 250)
    await reader.fetch_entry(b"0/001", 7, None)
    reader._count(20, 20)
    await trio.sleep(0.005)
    assert await read(indexes, owner) is reader
    old_file = weakref.ref(reader._index.image.obj)
    del reader
    await trio.sleep(1)
    new_file = weakref.ref((await read(indexes, owner))._index.image.obj)
    assert old_file() is None
    assert new_file() is not None
    await trio.sleep(901)
    assert new_file() is None
