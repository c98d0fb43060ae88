"""The versioned index: visibility, pagination and purging, in memory and in runs."""

from __future__ import annotations

import pytest

from blockstore.codec.files.run_file import (
    SEQUENCE_BYTES,
    RunEntry,
    StoredVersion,
    decode_version,
    encode_version,
    sequence_lower_bound,
)
from blockstore.codec.messages import Extent
from blockstore.ids import ChunkId, VolumeId
from blockstore.volume.lsm import versioned_map
from blockstore.volume.lsm.block_cache import BlockCache
from blockstore.volume.lsm.sorted_run import SKIPPED_BLOCKS_MAX, BlocksMissing
from blockstore.volume.lsm.versioned_map import (
    CHANGES_EXAMINED_MAX,
    KEYS_EXAMINED_MAX,
    PAGE_BYTES_MAX,
    VersionedMap,
)
from tests.support.lsm_runs import RunStore

VOLUME = VolumeId(1)
CHUNK = ChunkId(VOLUME, 1, 1)
OTHER = ChunkId(VOLUME, 1, 2)


def version(sequence: int, meta: bytes | None = b"m") -> StoredVersion:
    return StoredVersion(sequence, meta, 1, 0, () if meta is None else (Extent(CHUNK, sequence, 1, 1, 0),))


def tombstone(sequence: int) -> StoredVersion:
    return version(sequence, None)


def sequences(versions: list[StoredVersion]) -> list[int]:
    return [stored.sequence for stored in versions]


def find_sequence(keys: VersionedMap, key: bytes, at: int = 0) -> int | None:
    stored = keys.find(key, at)
    return None if stored is None else stored.sequence


# --- versions


def test_overwrite_frees_version_that_no_snapshot_sees() -> None:
    keys = VersionedMap()
    assert keys.put(b"k", version(1), 0) == []
    assert sequences(keys.put(b"k", version(2), 0)) == [1]
    assert find_sequence(keys, b"k") == 2
    assert keys.n_live == 1


def test_snapshot_sees_earlier_version() -> None:
    keys = VersionedMap()
    keys.put(b"k", version(1), 0)
    assert keys.put(b"k", version(3), 2) == []
    assert sequences(keys.put(b"k", version(4), 2)) == [3], "no snapshot lies between 3 and 4"
    assert (find_sequence(keys, b"k", 2), find_sequence(keys, b"k")) == (1, 4)


def test_a_key_that_came_after_a_snapshot_is_not_in_it() -> None:
    keys = VersionedMap()
    keys.put(b"k", version(3), 2)
    assert find_sequence(keys, b"k", 2) is None


def test_a_deleted_key_is_in_the_snapshots_before_and_not_in_the_head() -> None:
    keys = VersionedMap()
    keys.put(b"k", version(1), 0)
    keys.put(b"k", tombstone(3), 2)
    assert (find_sequence(keys, b"k"), find_sequence(keys, b"k", 2)) == (None, 1)
    assert (len(keys.versions(b"k")), keys.n_live) == (2, 0)
    keys.put(b"k", version(4), 2)
    assert (find_sequence(keys, b"k"), find_sequence(keys, b"k", 2), keys.n_live) == (4, 1, 1)


def test_a_deleted_key_that_no_snapshot_sees_is_gone() -> None:
    keys = VersionedMap()
    keys.put(b"k", version(1), 0)
    assert sequences(keys.put(b"k", tombstone(2), 0)) == [1]
    assert (keys.versions(b"k"), keys.n_live, keys.n_changed) == ([], 0, 0)


# --- changes


def changes(keys: VersionedMap, since: int, until: int, **bounds: bytes) -> list[tuple[bytes, int, int]]:
    """Return each changed key with its old and new sequence, 0 if absent."""
    page, rest = keys.changes(since, until, bounds.get("start", b""), bounds.get("end", b""), 1_000)
    assert not rest
    return [(key, old.sequence if old else 0, new.sequence if new else 0) for key, old, new in page]


def test_diff_lists_added_changed_and_deleted_keys_in_both_directions() -> None:
    keys = VersionedMap()
    for sequence, key in enumerate([b"changed", b"gone", b"kept"], 1):
        keys.put(key, StoredVersion(sequence, b"old"), 0)
    keys.put(b"changed", StoredVersion(5, b"new"), 4)
    keys.put(b"came", StoredVersion(6, b"new"), 4)
    keys.put(b"gone", tombstone(7), 4)
    assert changes(keys, 4, 0) == [(b"came", 0, 6), (b"changed", 1, 5), (b"gone", 2, 0)]
    assert changes(keys, 0, 4) == [(b"came", 6, 0), (b"changed", 5, 1), (b"gone", 0, 2)]
    assert changes(keys, 4, 8) == changes(keys, 4, 0)
    assert changes(keys, 4, 4) == changes(keys, 0, 0) == []
    assert changes(keys, 4, 0, start=b"ch", end=b"gone") == [(b"changed", 1, 5)]
    assert changes(keys, 4, 0, start=b"d", end=b"e") == []


def test_the_same_content_is_no_change_whatever_its_sequence() -> None:
    keys = VersionedMap()
    keys.put(b"k", StoredVersion(1, b"m", 1, 7), 0)
    keys.put(b"k", StoredVersion(3, b"m", 1, 8), 2)
    keys.put(b"k", StoredVersion(4, b"m", 1, 7), 2)
    assert changes(keys, 2, 0) == []
    keys.put(b"k", StoredVersion(5, b"other", 1, 7), 2)
    assert changes(keys, 2, 0) == [(b"k", 1, 5)]


def test_diff_pages_are_bounded_and_resumable() -> None:
    keys = VersionedMap()
    for index in range(CHANGES_EXAMINED_MAX + 2_000):
        keys.put(b"%06d" % index, StoredVersion(index + 1, b"m"), 0)
    snapshot = CHANGES_EXAMINED_MAX + 2_001
    assert keys.changes(0, snapshot, b"", b"", 10)[1], "the number of examined keys is bounded"
    for index in (5, 6, CHANGES_EXAMINED_MAX + 1_999):
        keys.put(b"%06d" % index, StoredVersion(snapshot + 1, b"x" * 300_000), snapshot)
    pages: list[list[bytes]] = []
    start = b""
    while True:
        page, start = keys.changes(snapshot, 0, start, b"", 10)
        pages.append([key for key, *_ in page])
        if not start:
            break
    assert pages == [[b"000005"], [b"000006"], [b"%06d" % (CHANGES_EXAMINED_MAX + 1_999)]]
    first, rest = keys.changes(snapshot, 0, b"", b"", 1)
    assert ([key for key, *_ in first], rest) == ([b"000005"], b"000006")


def test_stored_versions_sort_by_their_sequence() -> None:
    edges = [2**n + delta for n in (5, 7, 8, 15, 16, 31, 32, 40, 62) for delta in (-1, 0, 1)]
    for sequence in edges:
        for bound in edges:
            assert (encode_version(version(sequence))[SEQUENCE_BYTES] >= sequence_lower_bound(bound)) == (
                sequence >= bound
            )


# --- purge


def history() -> VersionedMap:
    """Versions 1, 3 and 5, seen by snapshots 2, 4 and the head."""
    keys = VersionedMap()
    keys.put(b"k", version(1), 0)
    keys.put(b"k", version(3), 2)
    keys.put(b"k", version(5), 4)
    return keys


@pytest.mark.parametrize(
    ("snapshots", "freed"), [([2, 4], []), ([4], [1]), ([2], [3]), ([], [3, 1]), ([9], [3, 1])]
)
def test_purge_drops_exactly_what_no_snapshot_sees(snapshots: list[int], freed: list[int]) -> None:
    keys = history()
    assert sequences(keys.purge([b"k", b"unknown"], snapshots)) == freed
    assert find_sequence(keys, b"k") == 5
    for snapshot, seen in ((2, 1), (4, 3)):
        if snapshot in snapshots:
            assert find_sequence(keys, b"k", snapshot) == seen
    assert keys.with_history(b"", 100) == ([] if len(freed) == 2 else [b"k"], b"")


def test_purge_removes_deleted_key_with_its_last_old_version() -> None:
    keys, runs = VersionedMap(), RunStore(VOLUME)
    keys.put(b"k", version(1), 0)
    keys.put(b"k", tombstone(3), 2)
    runs.flush(keys)
    assert sequences(keys.purge([b"k"], [])) == [1]
    assert keys.versions(b"k") == []
    assert run_of(keys) == [(b"k", None, ())], "the next run says so"


# --- pages


def filled(n_keys: int, meta: bytes = b"m") -> VersionedMap:
    keys = VersionedMap()
    for number in range(n_keys):
        keys.put(b"%06d" % number, version(number + 1, meta), 0)
    return keys


def walk(keys: VersionedMap, prefix: bytes = b"", delimiter: bytes = b"", at: int = 0) -> list[list[bytes]]:
    """Return the keys of every page."""
    pages: list[list[bytes]] = []
    start = b""
    while True:
        entries, start = keys.page(prefix, b"", delimiter, 1_000, at, start)
        pages.append([entry.key for entry in entries])
        if not start:
            return pages


def test_page_respects_limit_and_returns_cursor() -> None:
    keys = filled(5)
    entries, rest = keys.page(b"", b"", b"", 2, 0)
    assert ([entry.key for entry in entries], rest) == ([b"000000", b"000001"], b"000002")
    entries, rest = keys.page(b"", b"", b"", 3, 0, rest)
    assert ([entry.key for entry in entries], rest) == ([b"000002", b"000003", b"000004"], b"")


def test_page_excludes_end_key() -> None:
    entries, rest = filled(5).page(b"", b"", b"", 1_000, 0, b"000001", b"000003")
    assert ([entry.key for entry in entries], rest) == ([b"000001", b"000002"], b"")


def test_page_resumes_after_deleted_key() -> None:
    keys = filled(5)
    keys.put(b"000002", tombstone(9), 0)
    entries, _ = keys.page(b"", b"000002", b"", 1_000, 0)
    assert [entry.key for entry in entries] == [b"000003", b"000004"]


def test_a_page_of_much_metadata_is_shorter() -> None:
    pages = walk(filled(200, b"m" * 8_000))
    assert sum(len(page) for page in pages) == 200
    assert all(len(page) * 8_000 <= PAGE_BYTES_MAX for page in pages)


def test_page_without_visible_keys_returns_cursor() -> None:
    keys = filled(3 * KEYS_EXAMINED_MAX)
    keys.put(b"zz", version(1), 0)  # as old as the snapshot that is looked at
    pages = walk(keys, at=1)
    assert [key for page in pages for key in page] == [b"000000", b"zz"]
    assert len(pages) == 4


def test_page_without_visible_keys_is_bounded_by_metadata_size() -> None:
    """The examined entries must fit the block cache."""
    pages = walk(filled(600, b"m" * 8_000), at=1)
    assert [key for page in pages for key in page] == [b"000000"]
    assert len(pages) == 3


def test_listing_resumes_inside_a_common_prefix() -> None:
    keys = VersionedMap()
    for number in range(KEYS_EXAMINED_MAX + 10):
        keys.put(b"a/%06d" % number, version(number + 2), 0)
    keys.put(b"a/x", version(1), 0)
    keys.put(b"b", version(1), 0)
    assert [key for page in walk(keys, delimiter=b"/", at=1) for key in page] == [b"a/", b"b"]
    assert walk(keys, delimiter=b"/") == [[b"a/", b"b"]]
    assert walk(keys, prefix=b"a/", delimiter=b"/", at=1)[-1] == [b"a/x"]


# --- runs


def run_of(keys: VersionedMap) -> list[RunEntry]:
    """Return the entries of the next run without writing it."""
    entries = list(keys.freeze().entries_from(b""))
    keys.unfreeze()
    return entries


def make_uncached_map(known_keys_max: int = 0) -> VersionedMap:
    """Create an index with a tiny block cache, so that every lookup reads the runs."""
    return VersionedMap(known_keys_max, BlockCache(6_000))


def test_run_holds_changes_since_previous_run() -> None:
    keys, runs = filled(3), RunStore(VOLUME)
    assert len(run_of(keys)) == 3
    runs.flush(keys)
    keys.put(b"000001", version(9), 0)
    assert [key for key, _, _ in run_of(keys)] == [b"000001"]
    runs.flush(keys)
    assert (run_of(keys), keys.n_changed, len(keys.runs)) == ([], 0, 2)


def test_changes_after_freeze_are_excluded_from_run() -> None:
    keys, runs = history(), RunStore(VOLUME)
    keys.put(b"l", version(6), 4)
    keys.put(b"m", version(7), 4)
    before: list[tuple[bytes, int, list[int]]] = [(b"k", 5, [3, 1]), (b"l", 6, []), (b"m", 7, [])]
    frozen = keys.freeze()
    keys.put(b"k", version(9), 4)
    keys.put(b"l", tombstone(10), 4)
    keys.put(b"n", version(11), 4)
    keys.purge([b"k"], [])
    entries = list(frozen.entries_from(b""))
    seen = [
        (
            key,
            newest and decode_version(newest).sequence,
            [decode_version(encoded).sequence for encoded in older],
        )
        for key, newest, older in entries
    ]
    assert seen == before
    keys.on_run_written(runs.run_of(entries, keys.cache))
    assert [key for key, _, _ in run_of(keys)] == [b"k", b"l", b"n"]
    assert [find_sequence(keys, key) for key in (b"k", b"l", b"m", b"n")] == [9, None, 7, 11]


def test_keys_of_abandoned_run_are_in_the_next() -> None:
    keys = filled(3)
    keys.freeze()
    keys.put(b"x", version(9), 0)
    keys.put(b"000001", version(10), 0)
    keys.unfreeze()
    assert len(run_of(keys)) == 4
    assert [find_sequence(keys, key) for key in (b"000000", b"000001", b"x")] == [1, 10, 9]


def test_many_changed_keys_are_in_order() -> None:
    keys = VersionedMap()
    for number in range(50_000):
        keys.put(b"%06d" % (number * 7_919 % 50_000), version(number + 1), 0)
    assert [key for key, _, _ in run_of(keys)] == [b"%06d" % number for number in range(50_000)]


def test_a_map_is_the_same_whether_read_from_memory_or_from_runs() -> None:
    keys, runs = history(), RunStore(VOLUME)
    keys.put(b"dead", version(6), 4)
    runs.flush(keys)
    runs.asked(lambda: keys.put(b"dead", tombstone(8), 7))
    keys.put(b"new", version(9), 7)
    keys.put(b"gone", version(10), 7)
    runs.flush(keys)
    runs.asked(lambda: keys.put(b"gone", tombstone(11), 7))
    keys.put(b"a", version(12), 7)
    runs.flush(keys)
    again = make_uncached_map()
    again.load([runs.open(run.info, again.cache) for run in keys.runs], keys.n_live)
    for at in (0, 2, 4, 7):
        for key in (b"a", b"dead", b"gone", b"k", b"new", b"other"):
            sequence = runs.asked(lambda: find_sequence(again, key, at))  # noqa: B023
            assert sequence == find_sequence(keys, key, at), (key, at)
        pages = runs.asked(lambda: walk(keys, at=at))  # noqa: B023
        assert runs.asked(lambda: walk(again, at=at)) == pages  # noqa: B023
    assert again.n_live == 3
    assert runs.asked(lambda: again.with_history(b"", 100)) == ([b"dead", b"k"], b"")
    assert run_of(again) == [], "what was loaded has not changed"
    assert runs.asked(lambda: changes(again, 4, 0)) == [(b"a", 0, 12), (b"k", 3, 5), (b"new", 0, 9)]


def test_missing_blocks_are_reported_without_side_effects() -> None:
    keys, runs = make_uncached_map(), RunStore(VOLUME)
    keys.put(b"k", version(1), 0)
    keys.put(b"l", version(2), 0)
    run = runs.flush(keys)
    assert run is not None
    with pytest.raises(BlocksMissing) as missing:
        keys.put(b"l", version(3), 0)
    assert missing.value.ranges == ((run, 1, 2),)
    with pytest.raises(BlocksMissing) as missing:
        keys.find_many([b"l", b"k", b"l"])
    assert missing.value.ranges == ((run, 1, 2), (run, 0, 1)), "all that is missing, each once"
    assert (keys.n_changed, keys.n_live) == (0, 2)
    runs.fetch(missing.value)
    assert sequences(keys.put(b"l", version(3), 0)) == [2]


def test_recently_written_keys_stay_in_memory() -> None:
    keys, runs = VersionedMap(), RunStore(VOLUME)
    for number in range(100):
        runs.asked(lambda: keys.put(b"%06d" % number, version(number + 1), 0))  # noqa: B023
        if number % 30 == 29:
            runs.flush(keys)
    assert [find_sequence(keys, b"%06d" % number) for number in range(100)] == list(range(1, 101))


# --- pins


def test_pinned_key_stays_in_memory_across_flushes() -> None:
    keys, runs = make_uncached_map(), RunStore(VOLUME)
    keys.put(b"k", version(1), 0)
    keys.put(b"l", version(2), 0)
    runs.flush(keys)
    with pytest.raises(BlocksMissing):
        keys.pin([b"k"])
    runs.asked(lambda: keys.pin([b"k"]))
    keys.pin([b"k"])
    keys.put(b"k", version(3), 0)
    keys.freeze()
    assert find_sequence(keys, b"k") == 3
    keys.unfreeze()
    runs.flush(keys)
    for number in range(50):  # others come and go
        keys.put(b"m%d" % number, version(number + 4), 0)
    runs.flush(keys)
    forget_blocks(keys)
    assert find_sequence(keys, b"k") == 3
    keys.unpin([b"k"])
    assert sequences(keys.put(b"k", version(99), 0)) == [3], "a record that is still on its way"
    keys.unpin([b"k"])
    runs.flush(keys)
    forget_blocks(keys)
    with pytest.raises(BlocksMissing):
        keys.find(b"k")


def forget_blocks(keys: VersionedMap) -> None:
    for run in keys.runs:
        run.forget()


@pytest.mark.parametrize("n_before", [0, 1])
def test_pinned_absent_key_stays_cached_across_flushes(n_before: int) -> None:
    """This includes the first run, whose Bloom filter has about 1% false positives."""
    names = [b"absent-%d" % number for number in range(1_000)]
    keys, runs = make_uncached_map(), RunStore(VOLUME, 500)
    for _ in range(n_before):
        keys.put(b"a", version(1), 0)
        runs.flush(keys)
        runs.asked(lambda: keys.find_many(names))
    keys.pin(names)
    keys.put(names[0], version(2), 0)
    keys.put(names[0], tombstone(3), 0)
    for number in range(100):
        runs.asked(lambda: keys.put(b"aa-%d" % number, version(number + 4), 0))  # noqa: B023
    runs.flush(keys)
    assert keys.find_many(names) == [None] * 1_000


@pytest.mark.parametrize("is_frozen", [False, True])
def test_pinned_deleted_key_stays_deleted_after_first_flush(is_frozen: bool) -> None:
    """Two pending records pin the key; the second must see a delete by the first."""
    keys, runs = make_uncached_map(), RunStore(VOLUME)
    keys.put(b"k", version(1), 0)
    keys.pin([b"k"])
    keys.pin([b"k"])
    if is_frozen:
        keys.put(b"k", tombstone(2), 0)
        keys.put(b"k", version(3), 0)
        keys.freeze()
    assert sequences(keys.put(b"k", tombstone(4), 0)) == [3 if is_frozen else 1]
    keys.unpin([b"k"])
    if is_frozen:
        keys.unfreeze()
        runs.flush(keys)
    keys.put(b"other", version(5), 0)
    runs.flush(keys)
    assert find_sequence(keys, b"k") is None
    assert keys.put(b"k", version(6), 0) == []
    assert keys.n_live == 2


def test_a_pin_that_fails_pins_nothing() -> None:
    keys, runs = make_uncached_map(), RunStore(VOLUME)
    keys.put(b"k", version(1), 0)
    keys.put(b"l", version(2), 0)
    runs.flush(keys)
    runs.asked(lambda: keys.find(b"k"))
    with pytest.raises(BlocksMissing):
        keys.pin([b"k", b"l"])
    forget_blocks(keys)
    with pytest.raises(BlocksMissing):
        keys.find(b"k")


# --- skipping blocks


def test_moved_key_is_not_listed_in_its_old_chunk() -> None:
    keys, runs = VersionedMap(), RunStore(VOLUME)
    keys.put(b"k", version(1), 0)
    keys.put(b"l", version(2), 0)
    runs.flush(keys)
    keys.move(b"k", 1, (Extent(OTHER, 0, 1, 1, 0),))
    # first from the memtable, then from a run that is skipped because it names another chunk
    for _ in range(2):
        moved = runs.asked(lambda: keys.versions_in_chunks(frozenset([CHUNK]), b"", 10))
        assert [(key, stored.sequence) for key, stored in moved[0]] == [(b"l", 2)]
        here, rest = runs.asked(lambda: keys.versions_in_chunks(frozenset([OTHER]), b"", 10))
        assert ([(key, stored.sequence) for key, stored in here], rest) == ([(b"k", 1)], b"")
        runs.flush(keys)


def test_placed_in_is_paginated() -> None:
    keys, runs = filled(5), RunStore(VOLUME)
    runs.flush(keys)
    first, rest = runs.asked(lambda: keys.versions_in_chunks(frozenset([CHUNK]), b"", 3))
    assert ([key for key, _ in first], rest) == ([b"000000", b"000001", b"000002"], b"000003")


def test_diff_skips_old_blocks_and_sees_deletions() -> None:
    keys, runs = make_uncached_map(), RunStore(VOLUME)
    for number in range(100):
        keys.put(b"%06d" % number, StoredVersion(number + 1, b"m"), 0)
    keys.put(b"gone", StoredVersion(150, b"m"), 101)
    runs.flush(keys)
    runs.asked(lambda: keys.put(b"gone", StoredVersion(151, None), 101))
    assert keys.versions(b"gone") == [], "no snapshot sees it any more"
    runs.flush(keys)
    runs.asked(lambda: keys.put(b"000050", StoredVersion(152, b"new"), 101))
    runs.flush(keys)
    forget_blocks(keys)
    runs.n_fetched = 0
    assert runs.asked(lambda: changes(keys, 101, 0)) == [(b"000050", 51, 152)], "the other came and went"
    assert runs.n_fetched <= 5
    edge = make_uncached_map()
    edge.put(b"k", StoredVersion(7, b"old"), 0)
    edge.put(b"k", StoredVersion(9, b"new"), 8)
    runs.flush(edge)
    assert runs.asked(lambda: changes(edge, 8, 0)) == [(b"k", 7, 9)], "the first sequence behind the snapshot"
    assert runs.asked(lambda: changes(edge, 8, 9)) == [(b"k", 7, 9)]


def test_diff_sees_deletion_in_otherwise_old_block() -> None:
    """Moves bring old versions into young runs."""
    keys, runs = make_uncached_map(), RunStore(VOLUME, 1_000)
    keys.put(b"a", version(1), 0)
    keys.put(b"gone", version(3), 2)
    runs.flush(keys)
    runs.asked(lambda: keys.move(b"a", 1, (Extent(OTHER, 0, 1, 1, 0),)))
    runs.asked(lambda: keys.put(b"gone", tombstone(4), 2))
    runs.flush(keys)
    assert runs.asked(lambda: changes(keys, 2, 0)) == []


def test_diff_has_no_duplicates_when_page_ends_among_skipped_blocks(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(versioned_map, "CHANGES_EXAMINED_MAX", 20)
    n_keys = 2 * SKIPPED_BLOCKS_MAX + 10
    keys, runs = filled(n_keys), RunStore(VOLUME)
    runs.flush(keys)
    changed = b"%06d" % SKIPPED_BLOCKS_MAX  # the key of the first progress marker
    keys.put(changed, version(n_keys + 2, b"new"), n_keys + 1)
    pages: list[list[bytes]] = []
    start = b""
    while True:
        diff, start = runs.asked(lambda: keys.changes(n_keys + 1, 0, start, b"", 10))  # noqa: B023
        pages.append([key for key, *_ in diff])
        if not start:
            break
    assert [key for page in pages for key in page] == [changed]
    assert len(pages) > 1
    assert runs.n_fetched == 0


def test_purge_reads_only_blocks_with_history_and_frees_once() -> None:
    keys, runs = make_uncached_map(), RunStore(VOLUME)
    for number in range(200):
        keys.put(b"%06d" % number, version(number + 1), 0)
    for number in (20, 150):
        keys.put(b"%06d" % number, version(number + 300), 250)
    runs.flush(keys)
    assert runs.asked(lambda: keys.with_history(b"", 1)) == ([b"000020"], b"000150")
    names, rest = runs.asked(lambda: keys.with_history(b"", 100))
    assert (names, rest) == ([b"000020", b"000150"], b"")
    assert runs.n_fetched < 50
    assert sequences(runs.asked(lambda: keys.purge(names, [250]))) == []
    assert sequences(runs.asked(lambda: keys.purge(names, []))) == [21, 151]
    runs.flush(keys)
    again, _ = runs.asked(lambda: keys.with_history(b"", 100))
    assert set(again) <= set(names), "an older run says so still"
    assert runs.asked(lambda: keys.purge(again, [])) == [], "but bytes are freed only once"


def test_deletion_hides_a_key_whose_run_is_being_written() -> None:
    keys = VersionedMap()
    keys.put(b"a", version(1), 0)
    keys.freeze()
    keys.put(b"a", tombstone(2), 0)
    assert keys.find(b"a") is None
