"""Reading a tree's snapshot through its index, without the owner (docs/design/snapshot-indexes.md).

The index holds the directory entries and inodes, which include the first MiB of each file. The owner still
locates the later spans of large files.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Final

from blockstore.client.reads.batch_read import FetchedVersion, RemoteRead
from blockstore.client.reads.index_fetch import OnProgress, fetch_snapshot_index
from blockstore.client.reads.snapshot_index import SnapshotIndex, index_file_name
from blockstore.client.reads.snapshot_reader import CachedSnapshotReader
from blockstore.client.session import VolumeSession
from blockstore.client.timeouts import TimeLimit
from blockstore.codec.messages import KeyPage, ListKeys, SnapshotRecord
from blockstore.ids import VolumeId

_FIRST_KEY: Final = b"e"
_END_KEY: Final = b"j"


def entry_index_name(cluster: str, volume: VolumeId, snapshot: SnapshotRecord) -> str:
    """Return the name of the file in which `fetch_entry_index` caches the index."""
    return index_file_name(cluster, volume, snapshot.sequence, _FIRST_KEY, snapshot.created)


async def fetch_entry_index(
    session: VolumeSession,
    snapshot: SnapshotRecord,
    directory: Path | None,
    timeout: TimeLimit,
    *,
    on_progress: OnProgress | None = None,
) -> SnapshotIndex:
    """Load or fetch the index of a tree's snapshot. Without a directory, a large one is a temporary file."""
    return await fetch_snapshot_index(
        session, snapshot, _FIRST_KEY, directory, on_progress, timeout, may_spill=True, end=_END_KEY
    )


class IndexedTreeSession(VolumeSession):
    """A session that reads one snapshot through `reader` while that is set, and otherwise through `plain`."""

    def __init__(self, plain: VolumeSession, at: int, reader: CachedSnapshotReader | None = None) -> None:
        super().__init__(plain.cluster, plain.name, plain.kind, plain.volume)
        self.plain, self._at, self.reader = plain, at, reader

    def _choose(self, at: int) -> CachedSnapshotReader | VolumeSession:
        return self.plain if self.reader is None or at != self._at else self.reader

    async def fetch_page(self, op: ListKeys, timeout: TimeLimit) -> KeyPage:
        return await self._choose(op.at).fetch_page(op, timeout)

    async def fetch(self, key: bytes, at: int, start: int, end: int, timeout: TimeLimit) -> tuple[int, bytes]:
        return await self._choose(at).fetch(key, at, start, end, timeout)

    async def read_versions(self, reads: Sequence[RemoteRead], at: int, timeout: TimeLimit) -> list[bytes]:
        return await self._choose(at).read_versions(reads, at, timeout)

    async def look_up_many(
        self,
        keys: Sequence[bytes],
        ranges: Sequence[tuple[int, int]],
        at: int,
        timeout: TimeLimit,
        batch_size: int,
        *,
        want_meta: bool = False,
        remember: bool = False,
    ) -> list[FetchedVersion | None]:
        """Answer from the index if it has all the keys. Otherwise one request is needed anyway."""
        if (
            self.reader
            and at == self._at
            and (results := self.reader.find_versions(keys, ranges)) is not None
        ):
            return results
        return await self.plain.look_up_many(
            keys, ranges, at, timeout, batch_size, want_meta=want_meta, remember=remember
        )
