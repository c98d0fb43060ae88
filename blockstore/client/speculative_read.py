"""Speculative reads from cached locations.

The client requests the bytes from the storage node and concurrently checks with the owner that the version is
still current. During a read lease it skips the check.
"""

from __future__ import annotations

from collections.abc import Sequence

from blockstore import config
from blockstore.chunk.client import ChunkReader
from blockstore.client.batch_read import FetchedVersion
from blockstore.client.cluster import ClusterSession
from blockstore.client.location_cache import CachedLocation, KeyDependencies, LocationCache
from blockstore.client.owner_session import OwnerSession
from blockstore.client.timeouts import TimeLimit, seconds
from blockstore.codec.messages import Entry, Found, Lookup, LookupMany, LookupManyResponse, clip
from blockstore.errors import BlockStoreError
from blockstore.ids import BY_NAME, VolumeId


class SpeculativeReadSession(OwnerSession):
    """An owner session that caches value locations and reads from them speculatively."""

    def __init__(
        self, cluster: ClusterSession, name: str, kind: str = "bucket", volume: VolumeId = BY_NAME
    ) -> None:
        super().__init__(cluster, name, kind, volume)
        self._reader = ChunkReader(
            cluster.caller, cluster.nodes, cluster.rng, cluster.near, cluster.patience_seconds
        )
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
            (location.entry.extents, location.placements, first, last), requested_at + seconds(timeout)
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
        self._reader.begin(read)
        try:
            flight.start("node", read.address, read.message, (), read.until)
            message = self._message(number, _build_validation_lookup(key, through))
            flight.start("owner", owner, message, (), read.until)
            while lookup is None or data is None:
                completed = await flight.next(read.until)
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
