"""The block location cache is bounded and never older than completed writes."""

from __future__ import annotations

import random

from blockstore.codec.messages import Extent, Placement
from blockstore.ids import ChunkId, DiskId, VolumeId
from blockstore.models.block import BLOCK_BYTES, SPAN_BYTES, SpanRange
from blockstore.models.block_cache import (
    MISSES_MAX,
    ZEROED,
    BlockLocation,
    BlockLocationCache,
    KeyState,
    ReadSegment,
)

PLACEMENTS = {ChunkId(VolumeId(1), 1, number): Placement(1, 0, (DiskId(1),)) for number in range(50)}


def make_extents(number: int, length: int = BLOCK_BYTES) -> tuple[Extent, ...]:
    return (Extent(ChunkId(VolumeId(1), 1, number % 50), number, length, length, number),)


def part_of(span: int, first: int, last: int) -> SpanRange:
    start, end = first * BLOCK_BYTES, last * BLOCK_BYTES
    return SpanRange(span, start, end, span * SPAN_BYTES + start)


def learn(
    cache: BlockLocationCache,
    span: int,
    base: BlockLocation,
    blocks: dict[int, BlockLocation],
    *,
    all_of_it: bool,
) -> None:
    load = cache.begin([span])
    cache.learn(load, span, base, blocks, PLACEMENTS, is_complete=all_of_it)
    cache.end(load)


def test_cached_locations_are_returned_as_runs() -> None:
    cache = BlockLocationCache()
    base = make_extents(7, SPAN_BYTES)
    assert cache.find(part_of(3, 0, 1)) is None
    learn(cache, 3, base, {1: make_extents(1), 2: ZEROED, 3: ZEROED}, all_of_it=True)
    runs = cache.find(part_of(3, 0, 6))
    assert runs is not None
    assert [(run.length // BLOCK_BYTES, run.start, run.extents) for run in runs] == [
        (1, 0, base),
        (1, 0, make_extents(1)),
        (2, 0, ZEROED),
        (2, 4 * BLOCK_BYTES, base),
    ]
    cut = cache.find(SpanRange(3, BLOCK_BYTES + 5, BLOCK_BYTES + 9, 0))
    assert cut is not None
    assert [(run.length, run.start, run.extents) for run in cut] == [(4, 5, make_extents(1))]
    learn(cache, 4, base, {}, all_of_it=True)
    assert cache.find(part_of(4, 2, 9)) == [ReadSegment(7 * BLOCK_BYTES, 2 * BLOCK_BYTES, base, PLACEMENTS)]


def test_partially_cached_span_misses_on_other_blocks() -> None:
    cache = BlockLocationCache()
    learn(cache, 3, KeyState.ABSENT, {1: make_extents(1), 2: KeyState.ABSENT}, all_of_it=False)
    assert cache.find(part_of(3, 1, 3)) is not None
    assert cache.find(part_of(3, 1, 4)) is None
    assert cache.block_keys(3) is None
    assert [cache.note_miss(3) for _ in range(MISSES_MAX)] == [False] * (MISSES_MAX - 1) + [True]
    learn(cache, 3, KeyState.ABSENT, {1: make_extents(1)}, all_of_it=True)
    assert cache.block_keys(3) == [1]
    assert not cache.note_miss(3)


def test_write_during_load_overrides_loaded_state() -> None:
    cache = BlockLocationCache()
    load = cache.begin([3, 4])
    cache.note_written(3, None, {1: KeyState.LOCATION_UNKNOWN})
    cache.note_written(4, KeyState.LOCATION_UNKNOWN, {})
    cache.note_written(4, None, {2: ZEROED})
    cache.learn(
        load,
        3,
        make_extents(7, SPAN_BYTES),
        {1: make_extents(1), 2: make_extents(2)},
        PLACEMENTS,
        is_complete=True,
    )
    cache.learn(load, 4, make_extents(8, SPAN_BYTES), {1: make_extents(1)}, PLACEMENTS, is_complete=True)
    cache.end(load)
    assert cache.find(part_of(3, 1, 2)) is None  # the new location must be fetched from the owner
    assert cache.find(part_of(3, 2, 3)) is not None
    assert cache.block_keys(4) == [2]
    assert cache.find(part_of(4, 1, 2)) is None


def test_load_started_before_clear_is_discarded() -> None:
    cache = BlockLocationCache()
    load = cache.begin([3])
    cache.clear()
    cache.learn(load, 3, KeyState.ABSENT, {}, PLACEMENTS, is_complete=True)
    assert cache.find(part_of(3, 0, 1)) is None
    assert cache.n_entries == 0


def test_least_recently_used_spans_are_evicted() -> None:
    cache = BlockLocationCache(entries_max=100)
    for span in range(10):
        learn(
            cache,
            span,
            KeyState.ABSENT,
            {number: make_extents(number) for number in range(9)},
            all_of_it=True,
        )
    assert cache.n_entries == 100
    assert cache.find(part_of(0, 0, 1)) is not None
    learn(cache, 10, KeyState.ABSENT, {}, all_of_it=True)
    assert cache.find(part_of(1, 0, 1)) is None
    assert cache.find(part_of(0, 0, 1)) is not None
    cache.note_written(0, KeyState.LOCATION_UNKNOWN, {})
    cache.forget(5)
    assert cache.n_entries == 91 - 9 - 10


def test_random_history_matches_model() -> None:
    rng = random.Random(5)
    cache = BlockLocationCache(entries_max=60)
    n_spans, n_blocks, n_found = 6, 12, 0
    truth: list[tuple[BlockLocation, dict[int, BlockLocation]]] = [
        (KeyState.ABSENT, {}) for _ in range(n_spans)
    ]
    loads = [(cache.begin([0]), 0, truth[0])]
    for number in range(4_000):
        span = rng.randrange(n_spans)
        base, blocks = truth[span]
        chosen = rng.random()
        if chosen < 0.2:
            loads.append((cache.begin([span]), span, (base, dict(blocks))))
        elif chosen < 0.5 and loads:
            load, loaded_span, (old_base, old_blocks) = loads.pop(rng.randrange(len(loads)))
            requested = set(rng.sample(range(n_blocks), 4))
            is_complete = rng.random() < 0.3
            response = {block: old_blocks.get(block, KeyState.ABSENT) for block in requested}
            cache.learn(
                load,
                loaded_span,
                old_base,
                old_blocks if is_complete else response,
                PLACEMENTS,
                is_complete=is_complete,
            )
            cache.end(load)
        elif chosen < 0.6:
            new: BlockLocation = KeyState.ABSENT if rng.random() < 0.3 else make_extents(number, SPAN_BYTES)
            truth[span] = (new, {})
            cache.note_written(
                span, KeyState.ABSENT if new is KeyState.ABSENT else KeyState.LOCATION_UNKNOWN, {}
            )
        elif chosen < 0.62:
            cache.clear()
        else:
            block = rng.randrange(n_blocks)
            state: BlockLocation = rng.choice((ZEROED, make_extents(number), KeyState.ABSENT))
            truth[span] = (base, {**blocks, block: state})
            cache.note_written(
                span,
                None,
                {block: state if state in (ZEROED, KeyState.ABSENT) else KeyState.LOCATION_UNKNOWN},
            )
        block = rng.randrange(n_blocks)
        runs = cache.find(part_of(span, block, block + 1))
        if runs is not None:
            n_found += 1
            base, blocks = truth[span]
            shown = blocks.get(block, KeyState.ABSENT)
            shown = base if shown is KeyState.ABSENT else shown
            assert [run.extents for run in runs] == [() if shown is KeyState.ABSENT else shown]
        keys = cache.block_keys(span)
        assert keys is None or set(keys) == {
            number for number, state in truth[span][1].items() if state is not KeyState.ABSENT
        }
        assert cache.n_entries <= 60
    assert n_found > 300
