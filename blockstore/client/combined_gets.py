"""Combining the lookups of concurrent small gets into one `LookupMany` (`runtime/combiner.py`).

The combined lookup is a single attempt. If it fails, or if a value in it is invalid, each affected get makes
its own lookup, which has the retries and reports the errors.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from blockstore.client.batch_read import unpack_lookup
from blockstore.client.cluster import ClusterSession
from blockstore.client.owner_session import FIRST_ATTEMPT_SECONDS
from blockstore.client.speculative_read import SpeculativeReadSession
from blockstore.client.timeouts import TimeLimit, seconds
from blockstore.codec.checksum import crc32c
from blockstore.codec.messages import Entry, Found, LookupMany, LookupManyResponse, clip
from blockstore.errors import BlockStoreError, no_object
from blockstore.ids import BY_NAME, VolumeId
from blockstore.runtime.combiner import COMBINED_BYTES_MAX, CONCURRENT_READS_MIN, ReadCombiner

CONCURRENT_GETS_MAX = 256
"""Further gets make their own lookups, so that the session's limit on calls in flight applies to them."""

TIMEOUT_SECONDS_MIN = 8 * FIRST_ATTEMPT_SECONDS
"""A get with a shorter timeout makes its own lookup, because it has no time to spare for a failed attempt."""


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
        self, key: bytes, at: int, start: int, end: int
    ) -> tuple[Found, bytes | None] | None:
        """Look up a version like `fetch_inline`, but without metadata. Return None if the attempt fails.

        Raises:
            NotFound: The key does not exist.
        """
        until = self._caller.now() + FIRST_ATTEMPT_SECONDS
        result = await self._combiner.submit(at, _Get(key, (start, end)), until, self._send_lookups)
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

    async def _send_lookups(self, at: int, gets: Sequence[_Get], until: float) -> list[_Result | None]:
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
            response = await self._caller.call(owner, self._message(number, op), (), until)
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
