"""The volume index: a multi-version key-value map stored as a log-structured merge tree.

Source: P. O'Neil, E. Cheng, D. Gawlick, E. O'Neil, "The Log-Structured Merge-Tree", Acta Informatica 33,
1996. Recent changes are in the memtable. Everything else is in immutable runs on disk, of which only indexes
and filters are in memory (`sorted_run.py`). Each source holds the complete state of a key, that is, its
newest version and the older ones that snapshots see. The newest source that has a key is therefore
authoritative.

The module is synchronous and performs no I/O. An operation that needs an uncached block raises
`BlocksMissing` without changing anything; the caller fetches the blocks and retries. This must not happen
while a record is applied, so its keys are pinned (`pin`) before it enters the journal.

Invariants: The newest version of a key has its highest sequence. The older versions, newest first, are
exactly those that some snapshot sees, or a superset between a snapshot's deletion and the next `purge`. A
tombstone is retained only while an older version is.

Costs: The filters answer lookups of absent keys. An existing key that was not recently changed or read costs
one block. The node's budget bounds the caches and the memtable (`attach`). Indexes and filters take 6 bytes
per stored key.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import Literal

import msgspec

from blockstore.codec.files.run_file import (
    SEQUENCE_BYTES,
    RunEntry,
    StoredUsage,
    StoredVersion,
    decode_version,
    encode_version,
    sequence_lower_bound,
)
from blockstore.codec.messages import FIRST_VISIBLE_KEY, Entry, Extent
from blockstore.config import FRAME_HEADER_BYTES_MAX
from blockstore.ids import ChunkId, KiB
from blockstore.volume.lsm.block_cache import BlockCache
from blockstore.volume.lsm.bloom_filter import hash_key
from blockstore.volume.lsm.key_cache import KeyCache
from blockstore.volume.lsm.memtable import GONE, Memtable
from blockstore.volume.lsm.run_reads import (
    NEIGHBOR_KEYS_MIN,
    ScanItem,
    find_neighbors,
    may_have_key,
    merge_sources,
)
from blockstore.volume.lsm.sorted_run import BlockRange, BlocksMissing, KeyState, SkipPredicate, SortedRun
from blockstore.volume.lsm.usage import UsageCounter
from blockstore.volume.memory.cache_pool import CachePool

PAGE_BYTES_MAX = FRAME_HEADER_BYTES_MAX // 2
"""Limit for keys and metadata in one page. 1,000 keys with 8 KiB of metadata each would fill eight frames."""

KEYS_EXAMINED_MAX = 4_000
"""Keys that one page may examine (about 10 ms)."""

EXAMINED_BYTES = 512
"""Bytes of state that count as one more examined key. States stay in memory until the response is sent."""

DECODED_BYTES = 128
"""Bytes of state that count as one more key in a background scan. They hold about four extents."""

CHANGES_EXAMINED_MAX = 40_000
"""The examination budget for a page of changes, where an unchanged key costs a tenth as much."""

CHANGED_WEIGHT = 20
"""Cost of a possibly changed key, whose versions must be decoded, relative to an unchanged one."""

SKIPPED_WEIGHT = 400
"""Cost of skipping `SKIPPED_BLOCKS_MAX` blocks (about 150 us)."""

CACHED_KEYS_MAX = 250_000
"""Limit for one volume's cache of key states (about 100 MB), if the node's budget allows that much."""

REPORT_BYTES_MAX = 32 * KiB
"""The memtable's size is reported when it has grown by an eighth, or by this much."""

DELETED_KEYS_PASSED_MIN = 20_000
"""The fixed cost of a checkpoint and a merge, as a number of deleted keys that listings pass in that time."""

EXTENTS_LISTED_MAX = 1_000
"""Limit for the extents of one value in a page, so that other entries still fit."""

_EXTENT_BYTES = 100
"""Encoded size of an extent, including its chunk's placement."""

_ENTRY_BYTES = 32
"""Encoded size of an entry's size, sequence and checksum."""

FreedVersions = list[StoredVersion]
"""Versions that are no longer reachable and whose bytes can be freed."""

VersionChange = tuple[bytes, StoredVersion | None, StoredVersion | None]
"""A key with its old and new version. None means that the key is absent."""


class _Pin:
    """The pinned state of a key and the number of unapplied records that need it."""

    __slots__ = ("n", "state")

    def __init__(self, state: KeyState) -> None:
        self.n, self.state = 1, state


class VersionedMap:
    def __init__(self, cached_keys_max: int = CACHED_KEYS_MAX, cache: BlockCache | None = None) -> None:
        self.cache = BlockCache() if cache is None else cache
        self.n_live = 0  # Keys in the current state, excluding hidden ones.
        self.n_deleted_passed = 0  # Deleted keys that listings have passed since all runs were merged.
        self.superseded_bytes = 0  # The total size of the replaced versions that were kept as history.
        self.usage = UsageCounter()
        self._recent = Memtable()
        self._frozen: Memtable | None = None  # The memtable that is being written as a run.
        self._runs: list[SortedRun] = []  # Newest first.
        self._cached_keys_max = cached_keys_max
        self._cached_states = KeyCache(cached_keys_max)  # Cached states from the runs.
        self._pins: dict[bytes, _Pin] = {}
        self._on_usage: Callable[[int, int], None] | None = None
        self._report_bytes = self._index_bytes = 0

    # --- memory

    def attach(self, pool: CachePool, on_usage: Callable[[int, int], None]) -> None:
        """Cache key states in `pool`, and report the bytes of memtables and run indexes to `on_usage`."""
        self._cached_states.discard()
        self._cached_states = KeyCache(self._cached_keys_max, pool)
        self._on_usage = on_usage
        self._on_runs_changed()

    def detach(self) -> None:
        """Give up the cached key states and blocks, and stop reporting. The index remains usable."""
        self._cached_states.discard()
        self._cached_states = KeyCache(0)
        self._on_usage = None
        for run in self._runs:
            run.forget()

    def _on_runs_changed(self) -> None:
        self._index_bytes = sum(run.index_bytes for run in self._runs)
        self._report_usage()

    def _report_usage(self) -> None:
        size = self._recent.size
        self._report_bytes = size + min(size // 8, REPORT_BYTES_MAX)
        if self._on_usage is not None:
            self._on_usage(size + (0 if self._frozen is None else self._frozen.size), self._index_bytes)

    # --- point lookups

    def state_of(self, key: bytes) -> KeyState:
        """Return the key's newest and older versions. May raise `BlocksMissing`."""
        state = self._recent.states.get(key)
        if state is None and self._frozen is not None:
            state = self._frozen.states.get(key)
        if state is None and self._runs:
            pin = self._pins.get(key)
            return self._look_up(key) if pin is None else pin.state
        return GONE if state is None else state

    def states_of(self, keys: Iterable[bytes]) -> list[KeyState]:
        """Return the states of the keys, or raise one `BlocksMissing` that covers all of them."""
        states: list[KeyState] = []
        missing: list[BlockRange] = []
        for key in keys:
            try:
                states.append(self.state_of(key))
            except BlocksMissing as error:
                missing += error.ranges
        if missing:
            raise BlocksMissing(tuple(dict.fromkeys(missing)))
        return states

    def pin(self, keys: Collection[bytes]) -> None:
        """Keep the keys' states in memory until `unpin`, so that a record can be applied without I/O.

        Raises:
            BlocksMissing: No key was pinned. Fetch the blocks and call again.
        """
        pins = self._pins
        states = self.states_of(keys) if len(keys) < NEIGHBOR_KEYS_MIN else self._states_of_batch(keys)
        for key, state in zip(keys, states, strict=True):
            pin = pins.get(key)
            if pin is None:
                pins[key] = _Pin(state)
            else:
                pin.n += 1

    def _states_of_batch(self, keys: Collection[bytes]) -> list[KeyState]:
        """Return the result of `states_of`, but decode a block once for all neighboring keys in it.

        These keys are about to change, so they do not enter the key cache. Hidden keys lie far from the
        others, and are looked up individually.
        """
        if not self._runs:
            return self.states_of(keys)
        recent, frozen = self._recent.states, () if self._frozen is None else self._frozen.states
        stored = [key for key in keys if key >= FIRST_VISIBLE_KEY and key not in recent and key not in frozen]
        states = find_neighbors(self._runs, stored)
        if not states:
            return self.states_of(keys)
        others = [key for key in keys if key not in states]
        states.update(zip(others, self.states_of(others), strict=True))
        return [states[key] or GONE for key in keys]

    def unpin(self, keys: Iterable[bytes]) -> None:
        """Release one pin on each key."""
        pins = self._pins
        for key in keys:
            pin = pins[key]
            if pin.n == 1:
                del pins[key]
            else:
                pin.n -= 1

    def find(self, key: bytes, at: int = 0) -> StoredVersion | None:
        """Return the version visible at sequence `at` (0 for now), or None if the key is absent or deleted.

        May raise `BlocksMissing`.
        """
        return _visible(self.state_of(key), at)

    def peek(self, key: bytes) -> StoredVersion | Literal[False] | None:
        """Return the current version, False if the key is absent, or None if that takes a disk read.

        This changes nothing. If another thread changes the map meanwhile, the result is arbitrary.
        """
        state = self._recent.states.get(key)
        if state is None and (frozen := self._frozen) is not None:
            state = frozen.states.get(key)
        if state is not None:
            return _current(state)
        if key in self._pins:
            return None
        word, mask = hash_key(key)
        for run in self._runs:
            if run.filter.may_have(word, mask):
                stored = self._cached_states.find(key) or run.peek(key)
                if stored:
                    return _current(stored)
                if stored is None:
                    return None
        return False

    def find_many(self, keys: Iterable[bytes], at: int = 0) -> list[StoredVersion | None]:
        """Return each key's version at sequence `at` (0 for the newest), or None if it is absent."""
        return [_visible(state, at) for state in self.states_of(keys)]

    def versions(self, key: bytes) -> list[StoredVersion]:
        """Return all retained versions, newest first, including tombstones. May raise `BlocksMissing`."""
        newest, older = self.state_of(key)
        return [] if newest is None else [decode_version(packed) for packed in (newest, *older)]

    def _look_up(self, key: bytes) -> KeyState:
        """Return the key's state according to the runs."""
        word, mask = hash_key(key)
        cached: KeyState | None = None
        for run in self._runs:
            if run.filter.may_have(word, mask):
                if cached is None and (cached := self._cached_states.find(key)) is not None:
                    return cached
                if (state := run.find(key)) is not None:
                    self._cached_states.keep(key, state)
                    return state
        return GONE

    # --- scans

    def page(
        self,
        prefix: bytes,
        after: bytes,
        delimiter: bytes,
        limit: int,
        at: int,
        start: bytes = b"",
        end: bytes = b"",
        *,
        with_extents: bool = False,
    ) -> tuple[list[Entry], bytes]:
        """Return up to `limit` entries in key order, and the `start` of the next page (empty at the end).

        With a delimiter, common prefixes appear as entries with sequence 0. The page begins at `start`, or
        else after the entry `after`, and stops before `end` if that is specified.

        The page is shorter, or even empty, if its metadata would not fit one response or `KEYS_EXAMINED_MAX`
        keys were examined; a snapshot may contain only one key in a million. Entries include extents only
        with `with_extents`, and only for values with at most `EXTENTS_LISTED_MAX` extents.

        Raises:
            BlocksMissing: Fetch the blocks and call again.
        """
        entries: list[Entry] = []
        n_bytes = n_examined = 0
        begin = _first_key_after(prefix, after, delimiter) if not start else max(start, prefix)
        while begin is not None:
            restart: bytes | None = None
            for key, state in self._scan(begin, self._runs):
                if not key.startswith(prefix) or (end and key >= end):
                    return entries, b""
                if n_examined >= KEYS_EXAMINED_MAX:
                    return entries, key
                n_examined += 1
                if state is not None and state[0] is not None:
                    n_examined += (len(state[0]) + sum(map(len, state[1]))) // EXAMINED_BYTES
                else:
                    self.n_deleted_passed += 1
                version = None if state is None else _visible(state, at)
                if version is None or version.meta is None:
                    continue
                extents = (
                    version.extents if with_extents and len(version.extents) <= EXTENTS_LISTED_MAX else ()
                )
                n_bytes += len(key) + len(version.meta) + _ENTRY_BYTES + _EXTENT_BYTES * len(extents)
                if len(entries) == limit or (entries and n_bytes > PAGE_BYTES_MAX):
                    return entries, key
                cut = key.find(delimiter, len(prefix)) if delimiter else -1
                if cut >= 0:
                    common_prefix = key[: cut + len(delimiter)]
                    entries.append(Entry(common_prefix, 0, b"", 0, 0, ()))
                    restart = successor(common_prefix)
                    if restart is None:
                        return entries, b""
                    break
                entries.append(
                    Entry(
                        key,
                        version.sequence,
                        version.meta,
                        version.size,
                        version.crc,
                        extents,
                        -1,
                        version.stamp,
                    )
                )
            begin = restart
        return entries, b""

    def changes(
        self,
        since: int,
        until: int,
        start: bytes,
        end: bytes,
        limit: int,
        *,
        by_sequence: bool = False,
    ) -> tuple[list[VersionChange], bytes]:
        """Return up to `limit` keys in [start, end) that may differ between two sequences (0 for now).

        The second result is the `start` of the next page, which is empty at the end. The page is bounded as
        in `page`.

        A key is omitted only if `are_identical` holds, as it does after a restore. With `by_sequence`, it
        must also be the same version. Run blocks that hold no recent version are not read.

        Raises:
            BlocksMissing: Fetch the blocks and call again.
        """
        is_unchanged = _is_same_version if by_sequence else are_identical
        changes: list[VersionChange] = []
        if since == until:
            return changes, b""
        # A version visible at both sequences is no newer than the lower one. If a key's newest state is
        # skipped, its states in older sources are older still and are skipped too.
        youngest = 1 + (min(since, until) or max(since, until))
        bound = sequence_lower_bound(youngest)
        n_bytes = n_examined = 0
        for key, state in self._scan(
            start, self._runs, lambda run, block: run.is_unchanged_since(block, youngest)
        ):
            if end and key >= end:
                break
            if n_examined > CHANGES_EXAMINED_MAX:
                return changes, key
            n_examined += SKIPPED_WEIGHT if state is None else 1
            if state is None or state[0] is None or state[0][SEQUENCE_BYTES] < bound:
                continue
            old, new = _visible(state, since), _visible(state, until)
            n_examined += CHANGED_WEIGHT
            if is_unchanged(old, new):
                continue
            n_bytes += _listed_bytes(key, old) + _listed_bytes(key, new)
            if len(changes) == limit or (changes and n_bytes > PAGE_BYTES_MAX):
                return changes, key
            changes.append((key, old, new))
        return changes, b""

    def walk_prefix(
        self, prefix: bytes, start: bytes, at: int
    ) -> Iterator[tuple[bytes, StoredVersion | None]]:
        """Yield the keys with `prefix` from `start`, each with its version at `at` or None if it has none.

        The caller bounds the scan. May raise `BlocksMissing`.
        """
        for key, state in self._scan(start, self._runs):
            if not key.startswith(prefix):
                return
            if state is None or state[0] is None:
                self.n_deleted_passed += 1
                yield key, None
            else:
                yield key, _visible(state, at)

    def versions_in_chunks(
        self, chunks: Collection[ChunkId], start: bytes, n_keys: int
    ) -> tuple[list[tuple[bytes, StoredVersion]], bytes]:
        """Return the versions with data in `chunks`, scanning up to `n_keys` keys from `start`.

        The second result is the next start key, which is empty at the end. May raise `BlocksMissing`.
        """
        references, rest = self.references_to(chunks, start, n_keys)
        return self.versions_of([key for key, _ in references], chunks), rest

    def references_to(
        self, chunks: Collection[ChunkId], start: bytes, n_keys: int
    ) -> tuple[list[tuple[bytes, list[Extent]]], bytes]:
        """Return the keys that may have data in `chunks`, each with those extents, and the next start key.

        The scanned runs may hold outdated states, which `versions_of` ignores. May raise `BlocksMissing`.
        """
        runs = [run for run in self._runs if not run.chunks.isdisjoint(chunks)]
        references: list[tuple[bytes, list[Extent]]] = []
        n_seen = 0
        for key, state in self._scan(start, runs):
            if n_seen >= n_keys:
                return references, key
            n_seen += _weight_of(state)
            versions = () if state is None else _versions(state)
            if used := [part for version in versions for part in version.extents if part.chunk in chunks]:
                references.append((key, used))
        return references, b""

    def versions_of(
        self, keys: Sequence[bytes], chunks: Collection[ChunkId]
    ) -> list[tuple[bytes, StoredVersion]]:
        """Return the keys' versions that have data in `chunks`. May raise `BlocksMissing`."""
        return [
            (key, version)
            for key, state in zip(keys, self.states_of(keys), strict=True)
            for version in _versions(state)
            if _in_chunks(version, chunks)
        ]

    def states_from(
        self, start: bytes, n_keys: int, end: bytes = b""
    ) -> tuple[list[tuple[bytes, KeyState]], bytes]:
        """Return up to `n_keys` keys in [start, end) with their states, or fewer if the states are large.

        The second result is the next start key, which is empty at the end. May raise `BlocksMissing`.
        """
        states: list[tuple[bytes, KeyState]] = []
        n_seen = 0
        for key, state in self._scan(start, self._runs):
            if end and key >= end:
                break
            if n_seen >= n_keys:
                return states, key
            n_seen += _weight_of(state)
            if state is not None:
                states.append((key, state))
        return states, b""

    def with_history(self, start: bytes, n_keys: int) -> tuple[list[bytes], bytes]:
        """Return the keys that may have older versions, scanning up to `n_keys` keys from `start`.

        The second result is the next start key, which is empty at the end. May raise `BlocksMissing`.
        """
        states, rest = self.states_with_history(start, n_keys, is_weighted=False)
        return [key for key, _ in states], rest

    def states_with_history(
        self, start: bytes, n_keys: int, *, is_weighted: bool = True
    ) -> tuple[list[tuple[bytes, KeyState]], bytes]:
        """Return the keys of `with_history` and their states, or fewer if large states count by weight.

        A state may be outdated, but only if no snapshot sees any of its older versions.
        """
        states: list[tuple[bytes, KeyState]] = []
        n_seen = 0
        for key, state in self._scan(start, self._runs, lambda run, block: not run.has_history(block)):
            if n_seen >= n_keys:
                return states, key
            n_seen += SKIPPED_WEIGHT if state is None else _weight_of(state) if is_weighted else 1
            if state is not None and state[1]:
                states.append((key, state))
        return states, b""

    def _scan(
        self, start: bytes, runs: Sequence[SortedRun], passes: SkipPredicate | None = None
    ) -> Iterator[ScanItem]:
        """Yield the keys from `start` in order, each with its newest state. May raise `BlocksMissing`."""
        missing = [block_range for run in runs if (block_range := run.missing_at(start, passes)) is not None]
        if missing:
            raise BlocksMissing(missing)
        recent = [self._recent] if self._frozen is None else [self._recent, self._frozen]
        if len(recent) == 1 and not runs:
            for key, newest, older in self._recent.entries_from(start):
                yield key, (newest, older)
            return
        sources: list[Iterator[RunEntry | bytes]] = [table.entries_from(start) for table in recent]
        sources += [run.entries_from(start, passes) for run in runs]
        yield from merge_sources(sources)

    # --- changing

    def put(self, key: bytes, version: StoredVersion, newest_snapshot: int) -> FreedVersions:
        """Make `version` the newest and return the freed versions. A version without metadata deletes."""
        encoded_previous, older = self.state_of(key)
        freed: FreedVersions = []
        is_counted = key >= FIRST_VISIBLE_KEY
        old_size = None
        if encoded_previous is not None:
            previous = decode_version(encoded_previous)
            old_size = None if previous.meta is None else previous.size
            self.n_live -= is_counted and previous.meta is not None
            if previous.sequence <= newest_snapshot:
                older = (encoded_previous, *older)
                self.superseded_bytes += previous.size
            elif previous.meta is not None:
                freed.append(previous)
        self._set(key, GONE if version.meta is None and not older else (encode_version(version), older))
        self.n_live += is_counted and version.meta is not None
        if is_counted and self.usage.counted_to is None:  # The common case needs no call.
            self.usage.n_bytes += version.size - (old_size or 0)
        else:
            self.usage.on_change(key, old_size, None if version.meta is None else version.size)
        return freed

    def insert(self, key: bytes, version: StoredVersion) -> None:
        """Store a hidden key that has never existed. It is not looked up, so it needs no pin."""
        self._set(key, (encode_version(version), ()))
        self.usage.on_change(key, None, version.size)

    def insert_uncounted(self, key: bytes, version: StoredVersion) -> None:
        """Do what `insert` does for a key that the usage omits. One without a value may exist already."""
        self._set(key, (encode_version(version), ()))

    def drop_recent(self, start: bytes, end: bytes) -> int:
        """Remove the memtable's keys in [start, end), which must never be read again. Return their number."""
        n_keys = self._recent.drop_range(start, end)
        self._report_usage()
        return n_keys

    def count_some(self, n_keys: int) -> bool:
        """Add up to `n_keys` uncounted keys to the usage, and return True if more remain.

        The last call also corrects `n_live`, which is an estimate in a clone of an early release's snapshot.
        May raise `BlocksMissing`.
        """
        usage = self.usage
        if usage.counted_to is None:
            return False
        states, rest = self.states_from(usage.counted_to, n_keys)
        for key, state in states:
            if (version := _visible(state, 0)) is not None:
                usage.count(key, None, version.size)
        usage.counted_to = rest or None
        if not rest:
            self.n_live = usage.n_scanned_objects
        return bool(rest)

    def move(self, key: bytes, sequence: int, extents: tuple[Extent, ...]) -> StoredVersion | None:
        """Replace the extents of a version. Return the previous version, or None if it no longer exists."""
        newest, older = self.state_of(key)
        for index, packed in enumerate((() if newest is None else (newest,)) + older):
            version = decode_version(packed)
            if version.sequence != sequence:
                continue
            if version.meta is None:
                return None
            moved = encode_version(msgspec.structs.replace(version, extents=extents))
            if index == 0:
                self._set(key, (moved, older))
            else:
                self._set(key, (newest, (*older[: index - 1], moved, *older[index:])))
            return version
        return None

    def purge(self, keys: Sequence[bytes], snapshots: Sequence[int]) -> FreedVersions:
        """Drop the versions that none of `snapshots` (ascending sequences) sees, and return them.

        May raise `BlocksMissing`.
        """
        freed: FreedVersions = []
        for key, (packed_newest, history) in zip(keys, self.states_of(keys), strict=True):
            if packed_newest is None or not history:
                continue
            newest = decode_version(packed_newest)
            retained: list[bytes] = []
            until = newest.sequence
            for packed in history:
                version = decode_version(packed)
                first = bisect_left(snapshots, version.sequence)
                if first < len(snapshots) and snapshots[first] < until:
                    retained.append(packed)
                elif version.meta is not None:
                    freed.append(version)
                until = version.sequence
            if len(retained) < len(history):
                self._set(
                    key, GONE if newest.meta is None and not retained else (packed_newest, tuple(retained))
                )
        return freed

    def _set(self, key: bytes, state: KeyState) -> None:
        """Store a key's state in the memtable, or drop a purged key that no older source has."""
        if state is GONE and not self._may_be_stored(key):
            self._recent.drop(key)
            if (pin := self._pins.get(key)) is not None:
                pin.state = GONE  # The pin is consulted as soon as runs exist.
        else:
            self._recent.set(key, state)
            if self._recent.size > self._report_bytes:
                self._report_usage()

    def _may_be_stored(self, key: bytes) -> bool:
        """Return False if no source that is older than the memtable has the key."""
        return (self._frozen is not None and key in self._frozen.states) or may_have_key(self._runs, key)

    # --- runs

    @property
    def needs_full_merge(self) -> bool:
        """Whether listings have spent as much on deleted keys as a merge of all runs costs."""
        n_beyond = self.n_deleted_passed - DELETED_KEYS_PASSED_MIN
        return n_beyond > 0 and 0 < sum(run.info.n_keys for run in self._runs) < n_beyond

    @property
    def n_changed(self) -> int:
        """The number of keys in the active memtable."""
        return len(self._recent)

    def freeze(self) -> Memtable:
        """Freeze and return the memtable for the next run, and start a new one."""
        assert self._frozen is None, "one run at a time"
        self._frozen, self._recent = self._recent, Memtable()
        self._report_usage()
        return self._frozen

    def unfreeze(self) -> None:
        """Merge the frozen memtable back after its run could not be written."""
        frozen, self._frozen = self._frozen, None
        assert frozen is not None
        newer, self._recent = self._recent, frozen
        for key, state in newer.states.items():
            self._recent.set(key, state)
        self._report_usage()

    def on_run_written(self, run: SortedRun | None) -> None:
        """Replace the frozen memtable with its run, which is None if the memtable was empty."""
        frozen, self._frozen = self._frozen, None
        assert frozen is not None
        for key, pin in self._pins.items():
            pin.state = frozen.states.get(key, pin.state)
        if run is None:
            return
        self._runs.insert(0, run)
        self._cached_states.adopt(frozen.states, frozen.size)
        self._on_runs_changed()

    def on_merged(self, runs: Sequence[SortedRun], merged: SortedRun | None) -> None:
        """Replace consecutive `runs` with the merged run, which is None if no key remained."""
        at = self._runs.index(runs[0])
        assert self._runs[at : at + len(runs)] == list(runs)
        self._runs[at : at + len(runs)] = [] if merged is None else [merged]
        for run in runs:
            run.is_obsolete = True
            run.forget()
        self._on_runs_changed()

    @property
    def runs(self) -> tuple[SortedRun, ...]:
        """The runs, newest first."""
        return tuple(self._runs)

    def load(self, runs: Sequence[SortedRun], n_live: int, usage: StoredUsage | None = None) -> None:
        """Initialize an empty index with `runs`, which are ordered newest first."""
        assert not self._runs
        assert not self._recent
        self._runs, self.n_live = list(runs), n_live
        if runs:
            self.usage.load(usage)


def _visible(state: KeyState, at: int) -> StoredVersion | None:
    """Return the version at sequence `at` (0 for the newest), or None if absent or deleted."""
    newest, older = state
    if newest is None:
        return None
    version = decode_version(newest)
    if at and version.sequence > at:
        for packed in older:
            version = decode_version(packed)
            if version.sequence <= at:
                break
        else:
            return None
    return None if version.meta is None else version


def _current(state: KeyState) -> StoredVersion | Literal[False]:
    """Return the newest version, or False if the key is absent or deleted."""
    if state[0] is None:
        return False
    version = decode_version(state[0])
    return False if version.meta is None else version


def _weight_of(state: KeyState | None) -> int:
    """Return the number of ordinary keys that take as long to decode as this state."""
    if state is None or state[0] is None:
        return 1
    return 1 + (len(state[0]) + sum(map(len, state[1]))) // DECODED_BYTES


def _versions(state: KeyState) -> Iterator[StoredVersion]:
    """Return an iterator over a key's decoded versions, newest first."""
    newest, older = state
    return map(decode_version, older if newest is None else (newest, *older))


def _in_chunks(version: StoredVersion, chunks: Collection[ChunkId]) -> bool:
    """Return True if any extent of the version lies in one of the chunks."""
    return any(extent.chunk in chunks for extent in version.extents)


def are_identical(old: StoredVersion | None, new: StoredVersion | None) -> bool:
    """Return True if both versions have the same metadata and refer to the same stored bytes."""
    return have_equal_checksums(old, new) and (old is None or new is None or old.extents == new.extents)


def _is_same_version(old: StoredVersion | None, new: StoredVersion | None) -> bool:
    return old is new if old is None or new is None else old.sequence == new.sequence


def have_equal_checksums(old: StoredVersion | None, new: StoredVersion | None) -> bool:
    """Return True if size, CRC-32C and metadata are equal, which does not prove equal content.

    Feature levels below 5 skip keys by this rule, and their journal records must replay unchanged.
    """
    if old is None or new is None:
        return old is new
    return (old.crc, old.size, old.meta) == (new.crc, new.size, new.meta)


def _listed_bytes(key: bytes, version: StoredVersion | None) -> int:
    """Estimate the bytes that an entry adds to a listing."""
    return len(key) + _ENTRY_BYTES + (0 if version is None or version.meta is None else len(version.meta))


def _first_key_after(prefix: bytes, after: bytes, delimiter: bytes) -> bytes | None:
    """Return the lowest key that can follow `after` in a listing, or None if there is none."""
    if not after or after < prefix:
        return prefix
    if delimiter and after.find(delimiter, len(prefix)) >= 0:
        return successor(after)  # The previous page ended with this common prefix.
    return after + b"\0"


def successor(prefix: bytes) -> bytes | None:
    """Return the lowest key above all keys with this prefix, or None if there is none."""
    stripped = prefix.rstrip(b"\xff")
    return stripped[:-1] + bytes([stripped[-1] + 1]) if stripped else None
