"""Reading a snapshot through its cached index (`snapshot_index.py`).

Data comes directly from the storage nodes, and the owner is queried only for values that have moved. The
reader has the same read interface as `VolumeSession`. Tasks may share it. The blocking API creates one reader
for each thread's session, and they all share the index.
"""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Sequence
from os import PathLike
from typing import Protocol

from blockstore.client.cluster import may_retry
from blockstore.client.reads.batch_read import RemoteRead, batch_reads
from blockstore.client.reads.snapshot_index import (
    SnapshotIndex,
    SnapshotIndexBuilder,
    expand_directory,
    load_cached_index,
)
from blockstore.client.session import TRANSFER_PIECE_BYTES, VolumeSession
from blockstore.client.timeouts import TimeLimit, seconds
from blockstore.codec.files.run_file import StoredVersion
from blockstore.codec.messages import Entry, Found, KeyPage, ListKeys, SnapshotRecord, clip
from blockstore.codec.segments import is_segmented
from blockstore.errors import BlockStoreError, Corrupt, NotFound, ProtocolViolation, no_object, of_path

PAGE_KEYS = 1_000

OnProgress = Callable[[int], None]
"""A callback that receives the number of keys fetched so far."""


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

    def __init__(self, session: VolumeSession, snapshot_index: SnapshotIndex) -> None:
        self.name = session.name
        self._session = session
        self._index = snapshot_index

    async def fetch_entry(self, key: bytes, at: int, timeout: TimeLimit) -> Entry:
        """Return a key's entry from the index, falling back to the volume's owner."""
        lookup = self._find(key)
        return await self._session.fetch_entry(key, at, timeout) if lookup is None else lookup.entry

    async def fetch(self, key: bytes, at: int, start: int, end: int, timeout: TimeLimit) -> tuple[int, bytes]:
        """Return the sequence number and a byte range of a value, using the index if possible."""
        lookup = self._find(key)
        if lookup is None:
            return await self._session.fetch(key, at, start, end, timeout)
        first, last = clip(start, end, lookup.entry.size)
        if last - first > TRANSFER_PIECE_BYTES:
            return lookup.entry.sequence, await self._session.fetch_version(lookup, at, first, last, timeout)
        (data,) = await self.fetch_many((key,), ((start, end),), at, timeout)
        if data is None:
            raise no_object(key)
        return lookup.entry.sequence, data

    async def fetch_inline(
        self, key: bytes, at: int, start: int, end: int, timeout: TimeLimit
    ) -> tuple[Found, bytes | None]:
        """Look up a key, preferring the index, and return it with its bytes if they are at hand."""
        lookup = self._find(key)
        if lookup is None:
            return await self._session.fetch_inline(key, at, start, end, timeout)
        return lookup, None if lookup.entry.size else b""

    async def fetch_version(self, found: Found, at: int, start: int, end: int, timeout: TimeLimit) -> bytes:
        """Fetch a byte range of a version that has already been looked up."""
        return await self._session.fetch_version(found, at, start, end, timeout)

    async def fetch_page(self, op: ListKeys, timeout: TimeLimit) -> KeyPage:
        """Return a page of keys from the index, or from the owner if it does not cover the prefix."""
        if not self._index.covers(op.prefix):
            return await self._session.fetch_page(op, timeout)
        return self._index.page(op)

    async def fetch_many(
        self, keys: Sequence[bytes], ranges: Sequence[tuple[int, int]], at: int, timeout: TimeLimit
    ) -> list[bytes | None]:
        """Return each key's bytes, or None if it is absent, using indexed locations if possible."""
        snapshot_index = self._index
        results: list[bytes | None] = [None] * len(keys)
        reads: list[RemoteRead] = []
        unresolved: list[int] = []
        covered = [index for index, key in enumerate(keys) if snapshot_index.covers(key)]
        if len(covered) < len(keys):
            unresolved = [index for index, key in enumerate(keys) if not snapshot_index.covers(key)]
        versions = snapshot_index.find_many([keys[index] for index in covered])
        for index, version in zip(covered, versions, strict=True):
            if version is None:
                continue
            requested_range = ranges[index] if ranges else (0, -1)
            start, end = clip(*requested_range, version.size)
            placements = snapshot_index.placements_of(version)
            if start == end:
                results[index] = b""
            elif placements is None or not version.extents:
                unresolved.append(index)
            else:
                entry = _entry(keys[index], version)
                reads.append(RemoteRead(index, keys[index], entry, placements, start, end, requested_range))
        for batch in batch_reads(reads):
            data = await self._read_batch(batch, timeout)
            if data is None:
                unresolved += [read.index for read in batch]
                continue
            for read, value in zip(batch, data, strict=True):
                results[read.index] = value
        if unresolved:
            await self._locate_and_read(sorted(unresolved), keys, ranges, at, timeout, results)
        return results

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
        snapshot_index = self._index
        is_covered = snapshot_index.covers(key)
        (cached,) = snapshot_index.find_many((key,)) if is_covered else (None,)
        sequence = 0 if lookup is None else lookup.entry.sequence
        if is_covered and sequence != (0 if cached is None else cached.sequence):
            raise NotFound("snapshot that matches the cached index (it was deleted)")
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
        snapshot_index = self._index
        if not snapshot_index.covers(key):
            return None
        (version,) = snapshot_index.find_many((key,))
        if version is None:
            raise no_object(key)
        placements = snapshot_index.placements_of(version)
        if placements is None or (version.size and not version.extents):
            return None
        return Found(_entry(key, version), placements)


async def fetch_snapshot_index(
    session: VolumeSession,
    snapshot: SnapshotRecord,
    prefix: bytes,
    directory: str | PathLike[str] | None,
    on_progress: OnProgress | None,
    timeout: TimeLimit,
    *,
    may_spill: bool = False,
) -> SnapshotIndex:
    """Load a snapshot's index from the cache directory, or fetch it from the owner and cache it there.

    `timeout` applies to each page. An unusable directory raises `NoSpace`, `NoAccess` or `InvalidRequest`.
    Without a directory, an index that is too large for memory raises `InvalidRequest`, unless `may_spill`
    allows a temporary file.
    """
    view = await session.fetch_view(timeout)
    cluster, at = session.cluster.cluster_id, snapshot.sequence
    folder = expand_directory(directory)
    if folder is not None:
        cached = load_cached_index(folder, cluster, view.volume, at, prefix, snapshot.created)
        if cached is not None:
            return cached
    try:
        builder = SnapshotIndexBuilder(
            cluster, view.volume, at, prefix, folder, snapshot.created, may_spill=may_spill
        )
        try:
            n_keys = 0
            start, more = b"", True
            while more:
                op = ListKeys(prefix, b"", b"", PAGE_KEYS, at, start, True)
                page = await session.fetch_page(op, timeout)
                if page.more and page.next <= start:
                    raise ProtocolViolation(
                        "Invalid response from the node that serves the volume: the listing does not advance."
                    )
                builder.add(page)
                n_keys += len(page.entries)
                start, more = page.next, page.more
                if on_progress is not None:
                    on_progress(n_keys)
            return builder.finish()
        except BaseException:
            builder.abort()
            raise
    except BlockStoreError:
        raise
    except OSError as error:
        raise of_path(error, str(folder or tempfile.gettempdir())) from error


def _entry(key: bytes, version: StoredVersion) -> Entry:
    """Convert a key and its indexed version to an `Entry`."""
    assert version.meta is not None, "a map of a snapshot has no tombstones"
    return Entry(key, version.sequence, version.meta, version.size, version.crc, version.extents)
