"""Packing preserves values, even if some are unreadable or overwritten concurrently."""

from __future__ import annotations

import random
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any, cast

import pytest
import trio
import trio.testing

from blockstore.chunk.client import DataWriter
from blockstore.codec.checksum import crc32c
from blockstore.codec.files.journal_record import (
    ChangeRecord,
    ChunkOpenedRecord,
    JoinRecord,
    MovedRecord,
    PutRecord,
)
from blockstore.codec.messages import ANY, Extent, KeyMutation, Placement
from blockstore.errors import Busy, Corrupt
from blockstore.ids import ChunkId, DiskId
from blockstore.placement.policy import Policy
from blockstore.runtime.buffers import BufferPool
from blockstore.volume.chunks.node_services import OwnerServices
from blockstore.volume.chunks.table import PACKED
from blockstore.volume.journal.value_cache import ValueCache
from blockstore.volume.lsm.block_cache import BlockCache
from blockstore.volume.maintenance import packing_driver
from blockstore.volume.maintenance.packing_driver import ATTEMPTS_MAX, ValuePacker
from blockstore.volume.memory import shares
from blockstore.volume.memory.budget_driver import NodeMemory
from blockstore.volume.memory.shares import BUDGET_BYTES_MIN, split_budget
from tests.unit.volume.test_state import JOURNAL, VOLUME, StateHarness

TARGET = ChunkId(VOLUME, 1, 50)
VALUES = {b"%02d" % number: random.Random(number).randbytes(10 + 70 * number) for number in range(12)}


class Packing:
    """A packer on in-memory storage, with one byte array per shard."""

    def __init__(self, k: int) -> None:
        self.k, self.harness, self.cache = k, StateHarness(), ValueCache(1 << 20)
        self.state = self.harness.state
        disks = tuple(map(DiskId, range(1, k + 2)))
        opened = ChunkOpenedRecord(self.harness.request(), 0, TARGET, Placement(k, 1, disks), 1 << 20, PACKED)
        self.harness.apply(opened)
        self.stored: dict[tuple[ChunkId, int], bytearray] = {(JOURNAL, 0): bytearray()}
        self.stored |= {(TARGET, shard): bytearray() for shard in range(k)}
        self.unreadable = set[int]()  # offsets in the journal
        self.n_cut = self.n_writes = self.n_commits = 0
        self.chunks_in_use: frozenset[ChunkId] = frozenset()
        self.may_go_on = lambda: True
        self.needed: list[frozenset[ChunkId]] = []
        for key, value in VALUES.items():
            self.put(key, value)
        clock = SimpleNamespace(now=trio.current_time)
        world = cast(
            "OwnerServices",
            SimpleNamespace(
                memory=NodeMemory(split_budget(BUDGET_BYTES_MIN), BlockCache(), BufferPool()),
                reader=self,
                clock=clock,
            ),
        )
        context: Any = SimpleNamespace(
            services=world, state=self.state, policy=Policy(k, 2), commit=self.commit, is_quiet=lambda: True,
            cache=self.cache,
        )  # fmt: skip
        self.packer = ValuePacker(context, cast("DataWriter", self), lambda: self.may_go_on())

    def put(self, key: bytes, value: bytes) -> None:
        journal = self.stored[JOURNAL, 0]
        record = PutRecord(self.harness.request(), 0, key, b"m", len(value), crc32c(value), ANY, inline=True)
        self.harness.apply(record, len(journal))
        self.cache.put(JOURNAL, len(journal), value)
        journal += value

    def copy(self, source: bytes, target: bytes) -> None:
        self.harness.apply(ChangeRecord(self.harness.request(), 0, (KeyMutation(target, source=source),)))

    async def read_many(self, wants: Sequence[Any], deadline: float) -> list[bytes]:
        await trio.lowlevel.checkpoint()
        results = list[bytes]()
        for extents, placements, start, end in wants:
            assert set(placements) == {extent.chunk for extent in extents}
            if any(
                part.chunk == JOURNAL and 0 <= at - part.offset < part.length
                for part in extents
                for at in self.unreadable
            ):
                raise Corrupt("A fragment", "here")
            results.append(b"".join(map(self.bytes_of, extents))[start:end])
        return results

    def bytes_of(self, extent: Extent) -> bytes:
        """Read an extent from its own shard, or across all data shards."""
        if extent.shard >= 0 or extent.chunk == JOURNAL or self.k == 1:
            shard = self.stored[extent.chunk, max(extent.shard, 0)]
            return bytes(shard[extent.offset : extent.offset + extent.length])
        parts = [self.stored[extent.chunk, shard][extent.offset :][: extent.unit] for shard in range(self.k)]
        return b"".join(map(bytes, parts))[: extent.length]

    async def write(self, data: bytes, deadline: float) -> tuple[Extent, ...]:
        await trio.lowlevel.checkpoint()
        self.n_writes += 1
        if self.n_cut:
            self.n_cut -= 1
            middle = len(data) // 2
            return (self._write(data[:middle]), self._write(data[middle:]))
        return (self._write(data),)

    def _write(self, data: bytes) -> Extent:
        unit = len(data) if self.k == 1 else -(-len(data) // self.k // 64) * 64 or 64
        offset = len(self.stored[TARGET, 0])
        for shard in range(self.k):
            self.stored[TARGET, shard] += data[shard * unit : (shard + 1) * unit].ljust(unit, b"\0")
        return Extent(TARGET, offset, len(data), unit, crc32c(data))

    async def commit(self, record: MovedRecord) -> None:
        self.needed.append(self.packer.needed_chunks())
        self.n_commits += 1
        self.harness.apply(record)

    def where(self, key: bytes) -> ChunkId:
        version = self.state.map.find(key)
        assert version is not None
        [chunk] = {extent.chunk for extent in version.extents}
        return chunk

    def check(self, values: dict[bytes, bytes]) -> None:
        for key, value in values.items():
            version = self.state.map.find(key)
            assert version is not None
            assert b"".join(map(self.bytes_of, version.extents)) == value
            [extent] = version.extents
            assert self.cache.find(extent.chunk, extent.offset, extent.shard) in (None, value)
        assert self.packer.needed_chunks() == frozenset()


@pytest.fixture(params=[1, 2, 4])
def packing(request: pytest.FixtureRequest) -> Packing:
    return Packing(request.param)


def test_chunks_being_written_are_needed(packing: Packing) -> None:
    packing.chunks_in_use = frozenset({TARGET})
    assert packing.packer.needed_chunks() == {TARGET}


async def test_all_values_move_unchanged(packing: Packing) -> None:
    assert await packing.packer.empty(frozenset({JOURNAL})) == len(VALUES)
    assert {packing.where(key) for key in VALUES} == {TARGET}
    packing.check(VALUES)
    assert packing.needed
    assert set(packing.needed) == {frozenset({TARGET})}, "needed until the moves are committed"
    assert packing.packer.moved_bytes == sum(map(len, VALUES.values()))
    assert await packing.packer.is_empty(frozenset({JOURNAL}))
    assert packing.harness.live() == 0


async def test_unreadable_values_stay_and_others_move(packing: Packing) -> None:
    lost = list(VALUES)[3:5]
    for key in lost:
        version = packing.state.map.find(key)
        assert version is not None
        packing.unreadable.add(version.extents[0].offset)
    assert await packing.packer.empty(frozenset({JOURNAL})) == len(VALUES) - 2
    assert {key for key in VALUES if packing.where(key) == JOURNAL} == set(lost)
    packing.check(VALUES)
    assert not await packing.packer.is_empty(frozenset({JOURNAL}))
    packing.unreadable.clear()
    assert await packing.packer.empty(frozenset({JOURNAL})) == 2
    packing.check(VALUES)


async def test_split_stripe_is_rewritten(packing: Packing) -> None:
    packing.n_cut = ATTEMPTS_MAX - 1
    await packing.packer.empty(frozenset({JOURNAL}))
    packing.check(VALUES)
    packing.put(b"new", b"value")
    packing.put(b"newer", b"another value")
    packing.n_cut = ATTEMPTS_MAX
    try:
        await packing.packer.empty(frozenset({JOURNAL}))
    except Busy:
        assert packing.where(b"new") == JOURNAL
        packing.n_cut = 0
        await packing.packer.empty(frozenset({JOURNAL}))
    assert packing.where(b"new") == packing.where(b"newer") == TARGET


async def test_overwrite_during_move_wins(packing: Packing) -> None:
    write, key = packing._write, list(VALUES)[5]

    def write_late(data: bytes) -> Extent:
        packing.put(key, b"another")
        return write(data)

    packing._write = write_late  # type: ignore[method-assign]
    await packing.packer.empty(frozenset({JOURNAL}))
    assert packing.where(key) == JOURNAL
    packing.check(VALUES | {key: b"another"})


async def test_a_restored_value_moves_in_all_its_versions(packing: Packing) -> None:
    packing.harness.snapshot("s")
    at, key = packing.state.sequence, list(VALUES)[5]
    packing.put(key, b"another")
    await packing.packer.empty(frozenset({JOURNAL}))
    version = packing.state.map.find(key, at)
    assert version is not None
    assert version.extents[0].chunk == TARGET
    assert b"".join(map(packing.bytes_of, version.extents)) == VALUES[key]
    packing.check(VALUES | {key: b"another"})


async def test_packing_stops_between_stripes_on_request(packing: Packing) -> None:
    packing.may_go_on = lambda: False
    assert await packing.packer.empty(frozenset({JOURNAL})) == 0
    assert packing.n_writes == 0
    packing.check(VALUES)


# --- copies

TOTAL_BYTES = sum(map(len, VALUES.values()))


def copy_all(packing, n_copies):
    copies = {b"c%d/%s" % (number, key): key for number in range(n_copies) for key in VALUES}
    for target, source in copies.items():
        packing.copy(source, target)
    return VALUES | {target: VALUES[source] for target, source in copies.items()}


@pytest.mark.parametrize(
    ("items_max", "bytes_max"), [(1_500, 1 << 20), (3, 1 << 20), (1_500, 1_500), (2, 600)]
)
async def test_copies_stay_shared_whatever_the_memory(packing, monkeypatch, items_max, bytes_max):
    monkeypatch.setattr(packing_driver, "ITEMS_MAX", items_max)
    monkeypatch.setattr(packing_driver, "KEYS_PER_REQUEST", 5)
    monkeypatch.setattr(shares, "CHUNK_KEYS_BYTES_MAX", bytes_max)
    values = copy_all(packing, 4)
    await packing.packer.empty(frozenset({JOURNAL}))
    assert (packing.harness.live(), packing.packer.moved_bytes) == (0, TOTAL_BYTES)
    target = packing.state.chunks.find(TARGET)
    assert target.distinct_bytes - target.doubtful_bytes <= TOTAL_BYTES <= target.distinct_bytes
    packing.check(values)


async def test_interrupted_passes_separate_no_copies(packing, monkeypatch):
    monkeypatch.setattr(packing_driver, "ITEMS_MAX", 3)
    values = copy_all(packing, 4)
    while packing.harness.live():
        limit = packing.n_writes + 1
        packing.may_go_on = lambda limit=limit: packing.n_writes < limit
        await packing.packer.empty(frozenset({JOURNAL}))
    assert packing.n_writes > 1
    assert packing.packer.moved_bytes == TOTAL_BYTES
    packing.check(values)


async def test_copy_during_a_move_follows_its_source(packing, monkeypatch):
    monkeypatch.setattr(packing_driver, "ITEMS_MAX", 3)
    monkeypatch.setattr(packing_driver, "KEYS_PER_REQUEST", 3)
    write, values = packing._write, dict(VALUES)

    def write_late(data):
        packing._write = write
        for key, value in VALUES.items():
            for target in (b"!" + key, b"z" + key):
                packing.copy(key, target)
                values[target] = value
        return write(data)

    packing._write = write_late
    await packing.packer.empty(frozenset({JOURNAL}))
    assert (packing.harness.live(), packing.packer.moved_bytes) == (0, TOTAL_BYTES)
    packing.check(values)


async def test_joined_value_shares_with_its_parts(packing):
    parts = list(VALUES)[2:5]
    value, sources = (
        b"".join(map(VALUES.get, parts)),
        [(key, packing.state.map.find(key).sequence) for key in parts],
    )
    packing.harness.apply(
        JoinRecord(
            packing.harness.request(), 0, b"joined", b"", len(value), crc32c(value), tuple(sources), ANY
        )
    )
    await packing.packer.empty(frozenset({JOURNAL}))
    assert (packing.harness.live(), packing.packer.moved_bytes) == (0, TOTAL_BYTES)
    assert b"".join(map(packing.bytes_of, packing.state.map.find(b"joined").extents)) == value
    packing.check(VALUES)
