"""How values share stripes, and which chunks are worth emptying."""

from __future__ import annotations

import random
from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any, cast

import pytest
import trio
from hypothesis import given, settings
from hypothesis import strategies as st

from blockstore.chunk.client import DataWriter
from blockstore.chunk.striping import parts_of, piece_bytes_max, unit_of
from blockstore.codec.checksum import crc32c
from blockstore.codec.files.journal_record import MovedRecord
from blockstore.codec.files.run_file import StoredVersion
from blockstore.codec.messages import Extent, Placement
from blockstore.config import APPEND_BYTES_MAX, SHARD_UNIT_BYTES
from blockstore.errors import Busy
from blockstore.ids import ChunkId, DiskId, KiB, MiB, SessionId, VolumeId
from blockstore.placement.policy import Policy
from blockstore.runtime.loop.real_clock import RealClock
from blockstore.volume.chunks.node_services import OwnerServices
from blockstore.volume.chunks.table import DATA, JOURNAL, PACKED, ChunkEntry
from blockstore.volume.journal.state import VolumeState
from blockstore.volume.journal.value_cache import ValueCache
from blockstore.volume.maintenance.packing import (
    ChunkSelection,
    PackItem,
    choose_chunks,
    items_of,
    join_adjacent,
    plan_stripes,
    records_of,
)
from blockstore.volume.maintenance.packing_driver import ValuePacker

OLD, NEW = ChunkId(VolumeId(7), 1, 1), ChunkId(VolumeId(7), 1, 2)


def item(number: int, size: int) -> PackItem:
    value = random.Random(number).randbytes(size)
    crc = crc32c(value)
    extents = (Extent(OLD, number, size, size, crc),)
    key = b"%06d" % number
    return PackItem(key, StoredVersion(number + 1, b"", size, crc, extents), ((key, number + 1),))


def value_of(packed: PackItem) -> bytes:
    return random.Random(packed.version.sequence - 1).randbytes(packed.version.size)


@given(
    st.lists(st.one_of(st.integers(1, 300), st.integers(1, 128 * KiB)), min_size=1, max_size=120),
    st.sampled_from([1, 2, 4]),
)
@settings(max_examples=60, deadline=None)
def test_every_value_is_intact_at_its_new_extent(sizes: list[int], k: int) -> None:
    items = [item(number, size) for number, size in enumerate(sizes)]
    stripes, alone = plan_stripes(items, k)
    moved = {packed.key for packed in alone}
    for stripe in stripes:
        assert stripe.unit <= piece_bytes_max(k) // k
        content = stripe.content([value_of(packed) for packed in stripe.items])
        assert len(content) == k * stripe.unit == k * unit_of(len(content), k)  # it is written as one append
        written = Extent(NEW, 4096, len(content), stripe.unit, crc32c(content))
        for (key, sequence, (extent,)), packed in zip(stripe.moves(written), stripe.items, strict=True):
            assert (key, sequence) == (packed.key, packed.version.sequence)
            assert key not in moved
            moved.add(key)
            parts = parts_of(extent, 0, extent.length) if k > 1 else [(0, 0, extent.length)]
            ((shard, start, end),) = parts
            begin = shard * stripe.unit + extent.offset - written.offset
            assert content[begin + start : begin + end] == value_of(packed)
            assert crc32c(value_of(packed)) == extent.crc
    assert moved == {packed.key for packed in items}


def test_packing_keeps_key_order_and_wastes_little() -> None:
    items = [item(number, 100 * KiB) for number in range(200)]
    stripes, alone = plan_stripes(items, 4)
    order = [packed.key for stripe in stripes for packed in stripe.items] + [packed.key for packed in alone]
    assert order == sorted(order)
    stored = sum(4 * stripe.unit for stripe in stripes)
    assert stored <= 1.01 * sum(packed.version.size for stripe in stripes for packed in stripe.items)


def test_last_value_that_would_leave_empty_shards_is_striped_alone() -> None:
    stripes, alone = plan_stripes([item(1, 100 * KiB)], 4)
    assert not stripes
    assert len(alone) == 1


def test_value_larger_than_a_shard_is_moved_alone() -> None:
    large = item(1, SHARD_UNIT_BYTES + 1)
    stripes, alone = plan_stripes([large, *(item(number, 64) for number in range(2, 300))], 4)
    assert alone == [large]
    assert sum(len(stripe.items) for stripe in stripes) == 298


def test_replicated_values_are_packed_without_gaps() -> None:
    stripes, alone = plan_stripes([item(number, 999) for number in range(10_000)], 1)
    assert not alone
    assert all(stripe.unit == sum(packed.version.size for packed in stripe.items) for stripe in stripes)
    assert max(stripe.unit for stripe in stripes) <= APPEND_BYTES_MAX


def test_versions_sharing_extents_move_together() -> None:
    original, unrelated = item(1, 100).version, item(2, 200).version
    restored = StoredVersion(9, original.meta, original.size, original.crc, original.extents)
    items = list(items_of([(b"a", restored), (b"a", unrelated), (b"a", original), (b"b", unrelated)]))
    (stripe,), _ = plan_stripes(items, 1)
    moves = list(stripe.moves(Extent(NEW, 0, 500, 500, 0)))
    assert [(key, sequence) for key, sequence, _ in moves] == [(b"a", 9), (b"a", 2), (b"a", 3), (b"b", 3)]
    assert moves[0][2] == moves[1][2] != moves[2][2] == moves[3][2]


ONE_COPY = Policy(1, 0)


def entry(purpose: str, stored: int, live: int) -> ChunkEntry:
    placement = Placement(1, 0, (DiskId(1),))
    return ChunkEntry(placement, 64 * MiB, purpose, SessionId(1), stored, live)


def test_packing_waits_for_sufficient_gain() -> None:
    little = [(OLD, entry(JOURNAL, 9 * MiB, 8 * MiB)), (NEW, entry(DATA, 9 * MiB, MiB))]
    assert choose_chunks(little, ONE_COPY) == ()
    assert len(choose_chunks([*little, (NEW, entry(PACKED, 10 * MiB, MiB))], ONE_COPY)) == 3
    assert len(choose_chunks([(OLD, entry(JOURNAL, 17 * MiB, 16 * MiB))], ONE_COPY)) == 1
    assert len(choose_chunks([(OLD, entry(JOURNAL, 64 * MiB, 60 * MiB))] * 9, ONE_COPY)) == 4


@pytest.mark.parametrize("sizes", [(5, 48, 48, 8, 8, 200), (1,), (65, 1)])
def test_stripe_is_not_repacked_for_its_own_padding(
    sizes: tuple[int, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("blockstore.volume.maintenance.packing.GAIN_BYTES_MIN", 1)
    policy, placement = Policy(4, 2), Placement(4, 2, tuple(map(DiskId, range(1, 7))))

    def packed(length: int, live_bytes: int) -> ChunkEntry:
        return ChunkEntry(placement, 16 * MiB, PACKED, SessionId(1), length, live_bytes)

    [stripe], _ = plan_stripes([item(number, size) for number, size in enumerate(sizes)], policy.k)
    padded = packed(stripe.unit, sum(sizes))
    assert 2 * padded.live_bytes < padded.stored_bytes
    assert not choose_chunks([(OLD, padded)], policy)
    assert choose_chunks([(OLD, padded)], Policy(2, 1))
    assert choose_chunks([(OLD, padded), (NEW, padded)], policy)
    assert choose_chunks([(OLD, packed(2 * stripe.unit, sum(sizes)))], policy)
    assert choose_chunks([(OLD, packed(16 * MiB, 20 * MiB))], policy)


def test_a_record_of_moves_stays_small() -> None:
    moves = [(b"key", number, ()) for number in range(1_234)]
    records = list(records_of(moves))
    assert [move for record in records for move in record.moves] == moves
    assert max(len(record.moves) for record in records) <= 500


def test_chunk_of_another_policy_is_always_packed() -> None:
    candidates = [(OLD, entry(PACKED, MiB, MiB))]
    assert choose_chunks(candidates, ONE_COPY) == ()
    assert len(choose_chunks(candidates, Policy(1, 1))) == 1
    new = ChunkEntry(Placement(1, 1, (DiskId(1), DiskId(2))), 64 * MiB, PACKED, SessionId(1), 2 * MiB, MiB)
    assert len(choose_chunks([*candidates, (NEW, new)], Policy(1, 1))) == 2, (
        "a small gain does not delay a policy change"
    )


class _Writer:
    """A fake writer that splits its first `n_cuts` writes, as if its chunk were full."""

    def __init__(self, n_cuts: int) -> None:
        self.n_cuts = n_cuts

    async def write(self, data: bytes, deadline: float) -> tuple[Extent, ...]:
        await trio.lowlevel.checkpoint()
        self.n_cuts -= 1
        if self.n_cuts < 0:
            return (Extent(NEW, 0, len(data), len(data) // 4, 0),)
        return (Extent(OLD, 0, 4, 1, 0), Extent(NEW, 0, len(data) - 4, len(data), 0))


@pytest.mark.parametrize(("n_cuts", "n_moves"), [(0, 4), (1, 4), (9, 0)])
async def test_stripe_split_across_chunks_is_rewritten(n_cuts: int, n_moves: int) -> None:
    moves: list[object] = []

    async def commit(record: MovedRecord) -> None:
        await trio.lowlevel.checkpoint()
        moves.extend(record.moves)

    world = cast("OwnerServices", SimpleNamespace(clock=RealClock()))
    writer = cast("DataWriter", _Writer(n_cuts))
    context: Any = SimpleNamespace(
        services=world, state=VolumeState(VolumeId(7)), policy=Policy(4, 2), commit=commit,
        is_quiet=lambda: True, cache=ValueCache(0),
    )  # fmt: skip
    packer = ValuePacker(context, writer)
    ((stripe,), _) = plan_stripes([item(number, 100 * KiB) for number in range(4)], 4)
    with nullcontext() if n_moves else pytest.raises(Busy):
        await packer._write_stripe(stripe, [value_of(packed) for packed in stripe.items])
    assert len(moves) == n_moves


def test_round_respects_byte_limit_but_takes_at_least_one_chunk() -> None:
    """Candidates are ordered by reclaimable space."""
    policy = Policy.parse("replicated(1)")

    def candidates(*live: int) -> ChunkSelection:
        return [
            (
                ChunkId(VolumeId(1), 1, number),
                ChunkEntry(
                    Placement(1, 0, (DiskId(1),)), 64 * MiB, "data", SessionId(1), 64 * MiB, n_mib * MiB
                ),
            )
            for number, n_mib in enumerate(live)
        ]

    def n_chosen(*live: int, bytes_max: int) -> int:
        available = candidates(*live)
        chosen = choose_chunks(available, policy, bytes_max * MiB)
        assert list(chosen) == available[: len(chosen)]
        return len(chosen)

    assert n_chosen(10, 10, 10, bytes_max=20) == 2
    assert n_chosen(10, 10, 10, bytes_max=19) == 1
    assert n_chosen(10, 20, 1, bytes_max=20) == 1, "in their order"
    assert n_chosen(30, 1, bytes_max=20) == 1
    assert n_chosen(60, bytes_max=20) == 0, "4 MiB are not worth a pass"
    assert n_chosen(60, 60, 60, 60, bytes_max=999) == 4


def test_only_adjacent_values_of_one_shard_are_read_together() -> None:
    chunk = ChunkId(1, 1, 1)

    def value(offset, data, shard=0):
        return (Extent(chunk, offset, len(data), len(data), crc32c(data), shard),)

    others = [value(5, b"f", shard=1), value(7, b"g", shard=1), value(8, b"h", shard=1) * 2]
    reads = join_adjacent([value(0, b"ab"), value(2, b"cde"), *others])
    assert reads == [(value(0, b"abcde"), [2, 3]), (others[0], [1]), (others[1], [1]), (others[2], [2])]
