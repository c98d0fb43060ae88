"""Sorted runs: lookups, scans, block requests and the block cache."""

from __future__ import annotations

import msgspec
import pytest

from blockstore.codec.files.run_file import RunEntry, StoredVersion, encode_version
from blockstore.errors import Corrupt
from blockstore.ids import VolumeId
from blockstore.volume.lsm import block_cache
from blockstore.volume.lsm.block_cache import ENTRY_BYTES, BlockCache
from blockstore.volume.lsm.bloom_filter import hash_key
from blockstore.volume.lsm.sorted_run import (
    READ_AHEAD_BLOCKS,
    SKIPPED_BLOCKS_MAX,
    BlockRange,
    BlocksMissing,
    KeyState,
    SortedRun,
)
from tests.support.lsm_runs import EXTENT_BYTES, RunStore

VOLUME = VolumeId(1)


def entry(number: int) -> RunEntry:
    older = (encode_version(StoredVersion(1, b"was")),) if number % 10 == 0 else ()
    return b"%06d" % number, encode_version(StoredVersion(number + 2, b"m")), older


def entries(n_keys: int) -> list[RunEntry]:
    """Return entries with even keys, so that absent keys lie between them."""
    return [entry(number) for number in range(0, 2 * n_keys, 2)]


def make_run(n_keys: int, block_bytes: int = 100) -> tuple[RunStore, SortedRun]:
    store = RunStore(VOLUME, block_bytes)
    return store, store.run_of(entries(n_keys), BlockCache())


def find(run: SortedRun, key: bytes) -> KeyState | None:
    return run.find(key) if run.filter.may_have(*hash_key(key)) else None


def test_run_finds_exactly_its_own_keys() -> None:
    store, run = make_run(100)
    assert 1 < run.n_blocks < 100
    for number in range(-1, 201):
        key = b"%06d" % number
        expected = entry(number)[1:] if 0 <= number < 200 and number % 2 == 0 else None
        assert store.asked(lambda: find(run, key)) == expected, number  # noqa: B023
    assert store.asked(lambda: find(run, b"")) is None
    assert store.asked(lambda: find(run, b"z")) is None


def test_local_block_is_used_unless_damaged() -> None:
    store = RunStore(VOLUME, 100)
    cache = BlockCache()
    run = store.run_of(entries(100), cache)
    read: list[int] = []

    def read_local(_: SortedRun, block: int) -> memoryview | None:
        read.append(block)
        data = store.data_of(run, block, block + 1)
        if block == 2:
            data = memoryview(bytes(data)[:-1] + b"?")
        return None if block == 3 else data

    cache.read_local = read_local
    number_of = {block: int(run._first_keys[block]) for block in (1, 2, 3)}
    for _ in range(2):
        assert find(run, b"%06d" % number_of[1]) == entry(number_of[1])[1:]
    for block in (2, 3):
        with pytest.raises(BlocksMissing):
            find(run, b"%06d" % number_of[block])
    assert read == [1, 2, 3]


def test_hit_reads_one_block_and_miss_usually_none() -> None:
    store, run = make_run(1_000)
    with pytest.raises(BlocksMissing) as missing:
        find(run, b"000800")
    ((requested_run, first, last),) = missing.value.ranges
    assert (requested_run, last - first) == (run, 1)
    store.fetch(missing.value)
    assert find(run, b"000800") is not None
    store.n_fetched = 0
    for number in range(1, 2_000, 2):
        store.asked(lambda: find(run, b"%06d" % number))  # noqa: B023
    assert store.n_fetched < 50


@pytest.mark.parametrize("start", [b"", b"000000", b"000051", b"000052", b"000198", b"000199"])
def test_entries_come_in_order_from_a_key_on(start: bytes) -> None:
    store, run = make_run(100)
    scanned = store.asked(lambda: list(run.entries_from(start)))
    assert scanned == [item for item in entries(100) if item[0] >= start]


def test_scan_requests_missing_blocks_with_read_ahead() -> None:
    store, run = make_run(1_000, 1)
    assert run.n_blocks == 1_000
    missing = run.missing_at(b"000100")
    assert missing == BlockRange(run, 50, 50 + READ_AHEAD_BLOCKS)
    assert missing is not None
    store.fetch(BlocksMissing((missing,)))
    assert run.missing_at(b"000100") is None
    assert run.missing_at(b"001999") == BlockRange(run, 999, 1_000)
    reader = run.entries_from(b"000100")
    with pytest.raises(BlocksMissing) as raised:
        list(reader)
    assert raised.value.ranges == (BlockRange(run, 50 + READ_AHEAD_BLOCKS, 50 + 2 * READ_AHEAD_BLOCKS),)


def test_skipped_blocks_are_not_fetched() -> None:
    store, run = make_run(100, 1)
    with_history = store.asked(
        lambda: list(run.entries_from(b"", lambda run, block: not run.has_history(block)))
    )
    assert with_history == [item for item in entries(100) if item[2]]
    assert run.missing_at(b"", lambda run, block: block < 100) is None
    again, run = make_run(100, 1)
    assert run.missing_at(b"", lambda run, block: block < 90) == BlockRange(run, 90, 100)
    young = again.asked(lambda: list(run.entries_from(b"", lambda run, at: run.is_unchanged_since(at, 200))))
    assert young == entries(100)[-1:], "the last has sequence 200"
    assert again.n_fetched == 1


def test_block_with_deletion_marker_is_never_unchanged() -> None:
    store = RunStore(VOLUME, 1)
    run = store.run_of([(b"a", None, ()), (b"b", encode_version(StoredVersion(7, None)), ())], BlockCache())
    assert not run.is_unchanged_since(0, 1 << 63)
    assert [run.is_unchanged_since(1, sequence) for sequence in (6, 7, 8)] == [False, False, True]


def test_long_skip_yields_progress_markers() -> None:
    n_keys = 2 * SKIPPED_BLOCKS_MAX + 10
    store, run = make_run(n_keys, 1)
    markers = list(run.entries_from(b"", lambda run, block: True))
    assert markers == [b"%06d" % (2 * number) for number in (SKIPPED_BLOCKS_MAX, 2 * SKIPPED_BLOCKS_MAX)]
    store.n_fetched = 0
    last = n_keys - 1
    mixed = store.asked(lambda: list(run.entries_from(b"", lambda run, block: block != last)))
    assert mixed == [*markers, entry(2 * last)]
    assert store.n_fetched == 1
    assert run.missing_at(b"", lambda run, block: block != last) is None, "the lookahead is bounded"


def test_block_range_maps_to_minimal_extents() -> None:
    store, run = make_run(60, 1)
    for first in range(0, run.n_blocks, 7):
        for last in range(first + 1, run.n_blocks + 1, 5):
            extents, start, end = run.extents_of(first, last)
            assert 0 <= start < EXTENT_BYTES
            length = sum(extent.length for extent in extents)
            assert length - EXTENT_BYTES < end <= length
            bodies = list(run.bodies(first, last, store.data_of(run, first, last)))
            assert len(bodies) == last - first


def test_read_ahead_covers_at_least_one_block() -> None:
    _, run = make_run(60, 1)
    size = run.span(0, 1)[1]
    assert (run.n_ahead(0, 1), run.n_ahead(5, 1)) == (1, 6)
    assert run.n_ahead(3, run.span(3, 6)[1] - run.span(3, 6)[0]) == 6
    assert run.n_ahead(0, 1_000 * size) == run.n_blocks


def test_wrong_block_is_rejected() -> None:
    store, run = make_run(60, 1)
    other = store.data_of(run, 1, 2)
    with pytest.raises(Corrupt):
        run.cache_blocks(0, 1, other)


# --- cache


def test_cache_evicts_least_recently_used_block() -> None:
    cache = BlockCache(3 * (10 + ENTRY_BYTES))
    for block in range(3):
        cache.put(1, block, b"x" * 10)
    assert cache.find(1, 0) is not None
    cache.put(1, 3, b"x" * 10)
    assert [cache.find(1, block) is not None for block in range(4)] == [True, False, True, True]
    assert cache.size == 3 * (10 + ENTRY_BYTES)


def test_cache_counts_block_once_and_keeps_oversized_block_alone() -> None:
    cache = BlockCache(30 + ENTRY_BYTES)
    cache.put(1, 0, b"x" * 10)
    cache.put(1, 0, b"x" * 12)
    assert cache.size == 12 + ENTRY_BYTES
    cache.put(1, 1, b"x" * 100)
    assert (cache.find(1, 0), cache.size) == (None, 100 + ENTRY_BYTES)
    assert cache.find(1, 1) is not None, "the requester must find it"


def test_forgetting_run_evicts_only_its_blocks() -> None:
    store, cache = RunStore(VOLUME), BlockCache()
    dropped, retained = (store.run_of(entries(5), cache) for _ in range(2))
    for run in (dropped, retained):
        store.fetch(BlocksMissing((BlockRange(run, 0, 5),)))
    size = cache.size
    dropped.forget()
    assert cache.size == size // 2
    assert dropped.missing_at(b"") is not None
    assert list(retained.entries_from(b"")) == entries(5)


def test_large_run_is_evicted_incrementally(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(block_cache, "EVICTIONS_PER_STEP", 3)
    cache = BlockCache()
    for run, block in ((1, 0), (1, 1), (1, 2), (1, 3), (2, 0)):
        cache.put(run, block, b"")
    cache.forget(1, 4)
    assert cache.size == 2 * ENTRY_BYTES
    assert not cache.evict_obsolete()
    assert cache.size == ENTRY_BYTES
    assert cache.find(2, 0) is not None


@pytest.mark.parametrize("as_of", [3, 5, 6, 20])
def test_foreign_run_is_read_as_of_its_sequence(as_of: int) -> None:
    def version(sequence: int, meta: bytes | None = b"m") -> bytes:
        return encode_version(StoredVersion(sequence, meta))

    histories: dict[bytes, list[tuple[int, bytes | None]]] = {
        b"a": [(4, b"m")],
        b"b": [(6, b"m"), (2, b"m")],
        b"c": [(9, None), (5, b"m"), (3, b"m")],
        b"d": [(9, b"m"), (5, None), (3, b"m")],
        b"e": [],
    }
    packed: list[RunEntry] = []
    for key, history in histories.items():
        stored = [version(*item) for item in history]
        packed.append((key, stored[0], tuple(stored[1:])) if stored else (key, None, ()))
    store, cache = RunStore(VolumeId(2), 1), BlockCache()
    info = store.run_of(packed, cache).info
    run = store.open(msgspec.structs.replace(info, volume=VolumeId(2), as_of=as_of), cache)
    for key, history in histories.items():
        seen = next((item for item in history if item[0] <= as_of), None)
        expected = (None if seen is None or seen[1] is None else version(*seen), ())
        assert store.asked(lambda: find(run, key)) == expected, key  # noqa: B023
        assert (key, *expected) in store.entries_of(run)
    assert not any(run.has_history(block) for block in range(run.n_blocks))
