"""Counting the extents of a multipart upload's parts.

The counts decide how parts are grouped into segments. In a cluster without segments, they reveal the first
part with which the object could no longer be completed.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from blockstore import config
from blockstore.client import segment_writer
from blockstore.client.equality import iterate_entries
from blockstore.client.segment_writer import JoinSource, needs_upgrade_error
from blockstore.client.session import VolumeSession
from blockstore.config import OPERATION_SECONDS
from blockstore.models.multipart import UploadKeys

UNLISTED = -1
"""The count of a part whose extents a listing omits, because it has over 1,000 or is segmented."""

RECOUNT_PARTS = 100
"""Every part with a multiple of this number refreshes the counts, because other gateways may add parts."""


async def fetch_extent_counts(session: VolumeSession, keys: UploadKeys) -> dict[bytes, tuple[int, int]]:
    """Return the size and number of extents of each part, by key."""
    entries = iterate_entries(session, keys.numbered_parts, 0, OPERATION_SECONDS, with_extents=True)
    return {
        entry.key: (entry.size, UNLISTED if entry.size and not entry.extents else len(entry.extents))
        async for entry in entries
    }


def group_parts(
    parts: Sequence[JoinSource], counts: Mapping[bytes, tuple[int, int]]
) -> Iterator[Sequence[JoinSource]]:
    """Yield consecutive parts that make one segment each. An unlisted part shares only with empty ones."""
    n_extents_max = segment_writer.SEGMENT_EXTENTS
    start = n_in_group = 0
    for index, part in enumerate(parts):
        if not part.size:
            continue
        _, n_extents = counts.get(part.key, (0, UNLISTED))
        if n_extents <= 0:
            n_extents = n_extents_max
        is_full = n_in_group + n_extents > n_extents_max or index - start >= segment_writer.SEGMENT_FANOUT
        if n_in_group and is_full:
            yield parts[start:index]
            start, n_in_group = index, 0
        n_in_group += n_extents
    yield parts[start:]


def fewest_extents(size: int) -> int:
    """Return the number of extents that a streamed part of `size` bytes needs at least."""
    return -(-size // config.APPEND_BYTES_MAX)


class PartLimit:
    """The extent limit of one part in a cluster without segments. Concurrent parts share their counts."""

    def __init__(self, session: VolumeSession, keys: UploadKeys, number: int) -> None:
        self._session, self._keys, self._number = session, keys, number
        self._counts: dict[bytes, int] = {}

    async def load(self) -> None:
        """Obtain the counts of the other parts from the session, or from the owner if they are due."""
        cache, token = self._session.part_extents, self._keys.token
        if token not in cache or not self._number % RECOUNT_PARTS:
            listed = await fetch_extent_counts(self._session, self._keys)
            counts = cache.get(token, {})
            counts.update({key: max(n, fewest_extents(size)) for key, (size, n) in listed.items()})
            cache.keep(token, counts)
        self._counts = cache[token]

    def check(self, n_extents: int) -> None:
        """Record the part's extents so far. Raise `InvalidRequest` if the upload has too many."""
        self._counts[self._keys.part(self._number)] = n_extents
        if sum(self._counts.values()) > config.VALUE_EXTENTS_MAX:
            raise needs_upgrade_error()

    def forget(self) -> None:
        """Discard the counts after the part has failed, so that the next part fetches them."""
        self._counts.pop(self._keys.part(self._number), None)
        self._session.part_extents.pop(self._keys.token, None)
