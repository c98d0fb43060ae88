"""Combining the lookups of concurrent small gets into one `LookupMany` (`runtime/combiner.py`).

The combined lookup is a single attempt. If it fails, or if a value in it is invalid, each affected get makes
its own lookup, which has the retries and reports the errors.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from blockstore import config
from blockstore.chunk.client import ChunkReader
from blockstore.client.cluster import ClusterSession
from blockstore.client.owner_session import FIRST_ATTEMPT_SECONDS, OwnerSession
from blockstore.client.reads.batch_read import FetchedVersion, unpack_lookup
from blockstore.client.reads.location_cache import CachedLocation, KeyDependencies, LocationCache
from blockstore.client.timeouts import TimeLimit, seconds
from blockstore.codec.checksum import crc32c
from blockstore.codec.messages import Entry, Found, Lookup, LookupMany, LookupManyResponse, clip
from blockstore.config import BULK_BYTES_MIN
from blockstore.errors import BlockStoreError, no_object
from blockstore.ids import BY_NAME, VolumeId
from blockstore.runtime.combiner import COMBINED_BYTES_MAX, CONCURRENT_READS_MIN, ReadCombiner
from blockstore.runtime.deadlines import Attempt, Deadline, deadline_after

CONCURRENT_GETS_MAX = 256
"""Further gets make their own lookups, so that the session's limit on calls in flight applies to them."""

TIMEOUT_SECONDS_MIN = 8 * FIRST_ATTEMPT_SECONDS
"""A get with a shorter timeout makes its own lookup, because it has no time to spare for a failed attempt."""


class SpeculativeReadSession(OwnerSession):
    """An owner session that caches value locations and reads from them speculatively.

    The client requests the bytes from the storage node and concurrently checks with the owner that the
    version is still current. During a read lease it skips the check.
    """

    def __init__(
        self, cluster: ClusterSession, name: str, kind: str = "bucket", volume: VolumeId = BY_NAME
    ) -> None:
        super().__init__(cluster, name, kind, volume)
        self._reader = ChunkReader(cluster.caller, cluster.nodes, cluster.rng, cluster.near)
        self._locations = LocationCache()

    def end(self) -> None:
        """End the session and discard its cached locations."""
        super().end()
        self._locations = LocationCache()

    async def fetch_cached(
        self, key: bytes, start: int, end: int, timeout: TimeLimit, through: KeyDependencies = ()
    ) -> tuple[Entry, bytes] | None:
        """Return a key's current version and its bytes [start, end) from the cached location.

        Every key in `through` must still have the given version. Return None if a regular lookup is needed.
        """
        location = self._locations.find(key)
        if location is None:
            return None
        data = await self._fetch_from(location, key, start, end, timeout, through)
        if data is None:
            # The regular lookup does not replace the location if it returns the value inline.
            self._locations.forget(key)
            return None
        return location.entry, data

    async def _fetch_from(
        self,
        location: CachedLocation,
        key: bytes,
        start: int,
        end: int,
        timeout: TimeLimit,
        through: KeyDependencies,
    ) -> bytes | None:
        """Read from a cached location and validate the version. Return None if either step fails."""
        caller = self._caller
        requested_at = caller.now()
        first, last = clip(start, end, location.entry.size)
        read = self._reader.plan_one(
            (location.entry.extents, location.placements, first, last), deadline_after(requested_at, timeout)
        )
        owner = self._owner
        if read is None or owner is None:
            return None
        # The owner returns it inline.
        if read.address == owner and location.entry.size <= config.INLINE_BYTES_MAX:
            return None
        if self._locations.is_current(location, requested_at) and (
            not through or through == location.dependencies
        ):
            return await self._reader.read_one(read)
        lookup: object = None
        data: bytes | None = None
        flight = caller.call_group()
        number = self._begin()
        is_small = read.range.length < BULK_BYTES_MIN
        if is_small:
            self._reader.begin(read)
        try:
            if is_small:
                attempt = self._reader.new_attempt(read.range.length, read.sent, read.deadline)
                flight.start("node", read.address, read.message, (), attempt)
            message = self._message(number, _build_validation_lookup(key, through))
            attempt = self._reader.new_attempt(read.range.length, read.sent, read.deadline)
            flight.start("owner", owner, message, (), attempt)
            if not is_small and (data := await self._reader.read_one(read)) is None:
                return None
            while lookup is None or data is None:
                completed = await flight.next(math.inf)
                if completed is None:
                    return None
                responder, outcome = completed
                if responder == "node":
                    data = self._reader.take_one(read, outcome)
                    if data is None:
                        return None
                elif isinstance(outcome, BlockStoreError):
                    return None
                else:
                    outcome.payload.release()
                    lookup = outcome.message
        finally:
            flight.abandon()
            if is_small:
                self._reader.end(read)
            del self._pending[number]
        if not isinstance(lookup, Found | LookupManyResponse) or _sequences(lookup) != [
            *(sequence for _, sequence in through),
            location.entry.sequence,
        ]:
            return None
        self._locations.record_lease(requested_at, lookup.changed, lookup.still)
        if lookup.changed != location.changed or through != location.dependencies:
            self._locations.note(key, location.entry, location.placements, lookup.changed, through)
        return data

    def remember(self, key: bytes, found: Found, through: KeyDependencies = ()) -> None:
        """Cache the location of a value that the owner did not return inline."""
        self._locations.note(key, found.entry, found.placements, found.changed, through)

    def _remember(self, keys: Sequence[bytes], versions: Sequence[FetchedVersion | None]) -> None:
        """Cache the locations of a chain of keys, in which each key depends on all earlier ones."""
        through: list[tuple[bytes, int]] = []
        for key, version in zip(keys, versions, strict=True):
            if version is None:
                break
            if version.remote is not None:
                remote = version.remote
                self._locations.note(key, remote.entry, remote.placements, version.changed, tuple(through))
            through.append((key, version.sequence))


def _build_validation_lookup(key: bytes, through: KeyDependencies) -> Lookup | LookupMany:
    """Build a lookup for the versions of `key` and its dependencies, without their bytes."""
    if not through:
        return Lookup(key, 0, 0, -1, False, True)
    return LookupMany((*(dependency for dependency, _ in through), key), want_data=False, want_lease=True)


def _sequences(lookup: Found | LookupManyResponse) -> list[int]:
    """Return the sequence number of each entry in a lookup result, with 0 for missing keys."""
    entries = (lookup.entry,) if isinstance(lookup, Found) else lookup.entries
    return [0 if entry is None else entry.sequence for entry in entries]


class _Get(NamedTuple):
    """The key and byte range of one get."""

    key: bytes
    range: tuple[int, int]


_Result = tuple[LookupManyResponse, Entry | None, bytes | None]
"""The response, the entry of one get (None if its key is missing), and its bytes if they were inline."""


class CombiningSession(SpeculativeReadSession):
    """A session whose concurrent gets share lookups."""

    def __init__(
        self, cluster: ClusterSession, name: str, kind: str = "bucket", volume: VolumeId = BY_NAME
    ) -> None:
        super().__init__(cluster, name, kind, volume)
        self._combiner = ReadCombiner[int, _Get, _Result](cluster.caller)
        self._n_gets = 0
        self._last_get_bytes = 0  # A value's size is unknown before its lookup, so this predicts it.

    def _should_combine(self, key: bytes, at: int, timeout: TimeLimit) -> bool:
        """Return True if a get should share its lookup instead of using its own or a cached location."""
        if not CONCURRENT_READS_MIN <= self._n_gets <= CONCURRENT_GETS_MAX or self._waiting:
            return False
        if self.kind != "bucket":  # Trees need the metadata of cached locations, which `LookupMany` omits.
            return False
        if self._last_get_bytes > COMBINED_BYTES_MAX or seconds(timeout) < TIMEOUT_SECONDS_MIN:
            return False
        location = None if at else self._locations.find(key)
        return location is None or (
            location.entry.size <= COMBINED_BYTES_MAX
            and not self._locations.is_current(location, self._caller.now())
        )

    async def _look_up_combined(
        self, key: bytes, at: int, start: int, end: int, deadline: Deadline
    ) -> tuple[Found, bytes | None] | None:
        """Look up a version like `fetch_inline`, but without metadata. Return None if the attempt fails.

        Raises:
            NotFound: The key does not exist.
        """
        result = await self._combiner.submit(at, _Get(key, (start, end)), deadline, self._send_lookups)
        if result is None:
            return None
        response, entry, data = result
        if not at:
            self._locations.forget(key)  # The get caches the new location if the value is not inline.
        if entry is None:
            raise no_object(key)
        if data is not None:
            return Found(entry), data
        placements = {
            extent.chunk: response.placements[extent.chunk]
            for extent in entry.extents
            if extent.chunk in response.placements
        }
        return Found(msgspec.structs.replace(entry, key=key), placements, response.changed), None

    async def _send_lookups(self, at: int, gets: Sequence[_Get], deadline: Deadline) -> list[_Result | None]:
        """Make one attempt at the lookups of several gets."""
        owner, requested_at = self._owner, self._caller.now()
        if owner is None or len(gets) == 1:
            return []
        keys, ranges = zip(*gets, strict=True)
        # A lease delays writes, and helps only those gets that read from a cached location.
        want_lease = not at and any(map(self._locations.find, keys))
        op = LookupMany(keys, at, ranges, True, want_lease, reads_segments=True)
        number = self._begin()
        try:
            attempt = Attempt(requested_at, deadline, FIRST_ATTEMPT_SECONDS, FIRST_ATTEMPT_SECONDS)
            response = await self._caller.call(owner, self._message(number, op), (), attempt)
            try:
                lookup = unpack_lookup(op, response)
                results = _split_response(op, lookup, response.payload.view)
            finally:
                response.payload.release()
        except BlockStoreError:
            return []
        finally:
            del self._pending[number]
        self._locations.record_lease(requested_at, lookup.changed, lookup.still)
        return results


def _split_response(op: LookupMany, response: LookupManyResponse, view: memoryview) -> list[_Result | None]:
    """Return the result of each key, or None if its inline bytes have the wrong length or checksum."""
    results: list[_Result | None] = []
    offset = 0
    for entry, requested_range in zip(response.entries, op.ranges, strict=True):
        if entry is None or entry.inline < 0:
            results.append((response, entry, None))
            continue
        data = bytes(view[offset : offset + entry.inline])
        offset += entry.inline
        start, end = clip(*requested_range, entry.size)
        is_valid = len(data) == end - start and (len(data) < entry.size or crc32c(data) == entry.crc)
        results.append((response, entry, data) if is_valid else None)
    return results if offset == view.nbytes else []
