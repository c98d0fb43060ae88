"""Reading a snapshot through its cached index (`snapshot_index.py`).

Data comes directly from the storage nodes, and the owner is queried only for values that have moved. The
reader has the same read interface as `VolumeSession`. Tasks may share it. The blocking API creates one reader
for each thread's session, and they all share the index.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol

from blockstore.client.cluster import may_retry
from blockstore.client.reads.batch_read import FetchedVersion, RemoteRead, batch_reads
from blockstore.client.reads.index_fetch import IndexRefetch
from blockstore.client.reads.snapshot_index import SnapshotIndex
from blockstore.client.session import TRANSFER_PIECE_BYTES, VolumeSession
from blockstore.client.timeouts import TimeLimit, seconds
from blockstore.codec.files.run_file import StoredVersion
from blockstore.codec.messages import Entry, Found, KeyPage, ListKeys, clip
from blockstore.codec.segments import is_segmented
from blockstore.config import StallSeconds
from blockstore.errors import BlockStoreError, Corrupt, NotFound, UnknownFormat, no_object

REFETCH_PAGE_SECONDS = StallSeconds(2.0)
"""How long a stalled refetch delays a read, if the reader has no background task."""


class VersionSource(Protocol):
    """A source of versions and their bytes: either the volume's owner or a cached snapshot index."""

    name: str

    async def fetch(
        self, key: bytes, at: int, start: int, end: int, timeout: TimeLimit
    ) -> tuple[int, bytes]: ...

    async def fetch_inline(
        self, key: bytes, at: int, start: int, end: int, timeout: TimeLimit
    ) -> tuple[Found, bytes | None]: ...

    async def fetch_version(
        self, found: Found, at: int, start: int, end: int, timeout: TimeLimit
    ) -> bytes: ...

    async def fetch_many(
        self, keys: Sequence[bytes], ranges: Sequence[tuple[int, int]], at: int, timeout: TimeLimit
    ) -> list[bytes | None]: ...

    async def fetch_entry(self, key: bytes, at: int, timeout: TimeLimit) -> Entry: ...

    async def fetch_page(self, op: ListKeys, timeout: TimeLimit) -> KeyPage: ...


class CachedSnapshotReader:
    """A reader that looks up keys in a snapshot index and falls back to the owner for keys outside it."""

    def __init__(
        self,
        session: VolumeSession,
        snapshot_index: SnapshotIndex,
        start_refetch: Callable[[], None] | None = None,
    ) -> None:
        """`start_refetch` runs `refetch_index` in the background. Without it, each read fetches a page."""
        self.name = session.name
        self._session = session
        self._index = snapshot_index
        self._start_refetch = start_refetch
        self._refetch: IndexRefetch | None = None
        session.cluster.nodes.spreads_reads = True

    async def fetch_entry(self, key: bytes, at: int, timeout: TimeLimit) -> Entry:
        """Return a key's entry from the index, falling back to the volume's owner."""
        lookup = self._find(key)
        return await self._session.fetch_entry(key, at, timeout) if lookup is None else lookup.entry

    async def fetch(self, key: bytes, at: int, start: int, end: int, timeout: TimeLimit) -> tuple[int, bytes]:
        """Return the sequence number and a byte range of a value, using the index if possible."""
        lookup = self._find(key)
        if lookup is None:
            await self._advance_refetch()
            return await self._session.fetch(key, at, start, end, timeout)
        first, last = clip(start, end, lookup.entry.size)
        data = await self.fetch_version(lookup, at, first, last, timeout) if first < last else b""
        return lookup.entry.sequence, data

    async def fetch_inline(
        self, key: bytes, at: int, start: int, end: int, timeout: TimeLimit
    ) -> tuple[Found, bytes | None]:
        """Look up a key, preferring the index, and return it with its bytes if they are at hand."""
        lookup = self._find(key)
        if lookup is None:
            await self._advance_refetch()
            return await self._session.fetch_inline(key, at, start, end, timeout)
        return lookup, None if lookup.entry.size else b""

    async def fetch_version(self, found: Found, at: int, start: int, end: int, timeout: TimeLimit) -> bytes:
        """Fetch a byte range of a version that has already been looked up."""
        if not 0 < end - start <= TRANSFER_PIECE_BYTES or is_segmented(found.entry.extents):
            return await self._session.fetch_version(found, at, start, end, timeout)
        read = RemoteRead(0, found.entry.key, found.entry, found.placements, start, end, (start, end))
        return (await self.read_versions([read], at, timeout))[0]

    async def fetch_page(self, op: ListKeys, timeout: TimeLimit) -> KeyPage:
        """Return a page of keys from the index, or from the owner if it does not cover the prefix."""
        if self._index.covers(op.prefix):
            try:
                return self._index.current.page(op)
            except Corrupt, UnknownFormat:
                self._count(0, op.limit)
        return await self._session.fetch_page(op, timeout)

    def find_versions(
        self, keys: Sequence[bytes], ranges: Sequence[tuple[int, int]]
    ) -> list[FetchedVersion | None] | None:
        """Return the result of `VolumeSession.look_up_many`, or None if the owner must be queried."""
        snapshot_index = self._index.current
        versions = self._find_many(snapshot_index, keys) if all(map(snapshot_index.covers, keys)) else None
        if versions is None:
            return None
        results: list[FetchedVersion | None] = [None] * len(keys)
        for index, version in enumerate(versions):
            if version is not None:
                entry, requested_range = _entry(keys[index], version), ranges[index] if ranges else (0, -1)
                start, end = clip(*requested_range, version.size)
                if start == end:
                    results[index] = FetchedVersion(entry, b"", None)
                else:
                    placements = snapshot_index.placements_of(version) or {}
                    read = RemoteRead(index, entry.key, entry, placements, start, end, requested_range)
                    results[index] = FetchedVersion(entry, None, read)
        return results

    async def fetch_many(
        self, keys: Sequence[bytes], ranges: Sequence[tuple[int, int]], at: int, timeout: TimeLimit
    ) -> list[bytes | None]:
        """Return each key's bytes, or None if it is absent, using indexed locations if possible."""
        covered = [index for index, key in enumerate(keys) if self._index.covers(key)]
        versions = self.find_versions(
            [keys[index] for index in covered], [ranges[index] for index in covered] if ranges else ()
        )
        if versions is None:
            covered, versions = [], []
        results: list[bytes | None] = [None] * len(keys)
        reads = [version.remote for version in versions if version and version.remote]
        values = iter(await self.read_versions(reads, at, timeout))
        for index, version in zip(covered, versions, strict=True):
            if version is not None:
                results[index] = next(values) if version.remote else b""
        if len(covered) < len(keys):
            unresolved = sorted(set(range(len(keys))).difference(covered))
            await self._locate_and_read(unresolved, keys, ranges, at, timeout, results)
        return results

    async def read_versions(
        self,
        reads: Sequence[RemoteRead],
        at: int,
        timeout: TimeLimit,
        on_moved: Callable[[], None] | None = None,
    ) -> list[bytes]:
        """Read versions that have been looked up. If any have moved, call `on_moved` and query the owner."""
        values: dict[RemoteRead, bytes] = {}
        for batch in batch_reads([read for read in reads if read.placements]):
            if (data := await self._read_batch(batch, timeout)) is not None:
                values.update(zip(batch, data, strict=True))
        if moved := [read for read in reads if read not in values]:
            if on_moved is not None:
                on_moved()
            keys, ranges = [read.key for read in moved], [(read.start, read.end) for read in moved]
            results: list[bytes | None] = [None] * len(moved)
            await self._locate_and_read(range(len(moved)), keys, ranges, at, timeout, results)
            for read, value in zip(moved, results, strict=True):
                if value is None:
                    raise _snapshot_is_gone()
                values[read] = value
        self._count(
            len(reads), sum(bool(read.entry.extents) and self._index.covers(read.key) for read in moved)
        )
        await self._advance_refetch()
        return [values[read] for read in reads]

    def _count(self, n_reads: int, n_stale: int) -> None:
        self._index.count_reads(n_reads, n_stale)
        if n_stale and self._index.claim_refetch():
            if self._start_refetch is None:
                self._refetch = IndexRefetch(self._index)
            else:
                self._start_refetch()

    async def _advance_refetch(self) -> None:
        refetch, self._refetch = self._refetch, None  # Concurrent reads do not wait.
        if refetch is not None and await refetch.advance(self._session, REFETCH_PAGE_SECONDS):
            self._refetch = refetch

    def _find_many(self, index: SnapshotIndex, keys: Sequence[bytes]) -> list[StoredVersion | None] | None:
        """Return the versions of covered keys, or None if the index is damaged."""
        try:
            return index.find_many(keys)
        except Corrupt, UnknownFormat:
            self._count(0, len(keys))
            return None

    async def _read_batch(self, batch: Sequence[RemoteRead], timeout: TimeLimit) -> list[bytes] | None:
        """Read a batch from the storage nodes. Return None if a value has moved or a node does not respond.

        A checksum error also returns None. In a store restored from a copy, the location may hold other data,
        and only the owner can tell whether the value is damaged.
        """
        cluster = self._session.cluster
        if not cluster.cluster_id:  # This thread's client has not fetched a view yet.
            deadline = cluster.caller.now() + seconds(timeout)
            await cluster.retry(lambda: cluster.fetch_view("", deadline), deadline)
        try:
            return await self._session.read_remote(batch, timeout)
        except BlockStoreError as error:
            if not may_retry(error) and not isinstance(error, Corrupt):
                raise
            return None

    async def _locate_and_read(
        self,
        unresolved: Sequence[int],
        keys: Sequence[bytes],
        ranges: Sequence[tuple[int, int]],
        at: int,
        timeout: TimeLimit,
        results: list[bytes | None],
    ) -> None:
        """Fetch current locations from the owner, cache them, and read the values into `results`.

        Values that cannot be read at the first attempt go through the session, which retries.
        """
        unresolved_keys = [keys[index] for index in unresolved]
        requested_ranges = [ranges[index] for index in unresolved] if ranges else [(0, -1)] * len(unresolved)
        lookups = await self._session.look_up_locations(unresolved_keys, at, timeout)
        remote = [
            self._update_location(*item)
            for item in zip(unresolved, unresolved_keys, requested_ranges, lookups, strict=True)
        ]
        failed: list[int] = []
        for batch in batch_reads([read for read in remote if read is not None]):
            data = await self._read_batch(batch, timeout)
            for position, read in enumerate(batch):
                results[read.index] = None if data is None else data[position]
            failed += [read.index for read in batch if data is None]
        if failed:
            values = await self._session.fetch_many(
                [keys[index] for index in failed],
                [ranges[index] for index in failed] if ranges else (),
                at,
                timeout,
            )
            for index, value in zip(failed, values, strict=True):
                results[index] = value

    def _update_location(
        self, index: int, key: bytes, requested_range: tuple[int, int], lookup: Found | None
    ) -> RemoteRead | None:
        """Cache the location that the owner returned, and return the read to perform, if any.

        Raises:
            NotFound: The owner's version differs from the index, so the index belongs to another snapshot.
        """
        snapshot_index = self._index.current
        versions = self._find_many(snapshot_index, (key,)) if snapshot_index.covers(key) else None
        cached = versions[0] if versions else None
        sequence = 0 if lookup is None else lookup.entry.sequence
        if versions and sequence != (0 if cached is None else cached.sequence):
            raise _snapshot_is_gone()
        if lookup is None:
            return None
        if cached is not None and not is_segmented(lookup.entry.extents):
            current = StoredVersion(
                cached.sequence, cached.meta, cached.size, cached.crc, lookup.entry.extents
            )
            snapshot_index.note_moved(key, cached, current, lookup.placements)
        start, end = clip(*requested_range, lookup.entry.size)
        return RemoteRead(index, key, lookup.entry, lookup.placements, start, end, requested_range)

    def _find(self, key: bytes) -> Found | None:
        """Return the key's version and location from the index, or None if the owner must be queried.

        Raises:
            NotFound: The snapshot has no such key.
        """
        snapshot_index = self._index.current
        if not snapshot_index.covers(key) or not (versions := self._find_many(snapshot_index, (key,))):
            return None
        (version,) = versions
        if version is None:
            raise no_object(key)
        placements = snapshot_index.placements_of(version)
        if placements is None or (version.size and not version.extents):
            self._count(1, placements is None)
            return None
        return Found(_entry(key, version), placements)


def _snapshot_is_gone() -> NotFound:
    return NotFound("snapshot that matches the cached index (it was deleted)")


def _entry(key: bytes, version: StoredVersion) -> Entry:
    """Convert a key and its indexed version to an `Entry`."""
    assert version.meta is not None, "a map of a snapshot has no tombstones"
    return Entry(key, version.sequence, version.meta, version.size, version.crc, version.extents)
