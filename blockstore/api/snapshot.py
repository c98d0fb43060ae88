"""The async API for bucket snapshots."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from os import PathLike
from typing import TYPE_CHECKING

from blockstore.arguments.boundary import check_methods
from blockstore.client.reads.index_fetch import OnProgress, fetch_snapshot_index
from blockstore.client.reads.snapshot_index import SnapshotIndex
from blockstore.client.reads.snapshot_reader import CachedSnapshotReader
from blockstore.client.session import VolumeSession
from blockstore.client.timeouts import TimeLimit
from blockstore.codec.messages import SnapshotRecord
from blockstore.config import OPERATION_SECONDS
from blockstore.models.bucket import prefix_key
from blockstore.objects.reading import ReadMethods
from blockstore.public import public
from blockstore.runtime.machine.lazy_module import lazy_module

if TYPE_CHECKING:
    from blockstore.datasets import sample_names
    from blockstore.datasets import samples as sample_batches
    from blockstore.models import samples as sample_order
else:
    sample_names = lazy_module("blockstore.datasets.sample_names")
    sample_batches = lazy_module("blockstore.datasets.samples")
    sample_order = lazy_module("blockstore.models.samples")


@public("blockstore.aio")
@check_methods
class Snapshot(ReadMethods):
    """A read-only view of a bucket at a point in time.

    A snapshot has the same read methods as a bucket. Its contents never change.

    Attributes:
        bucket: The name of the bucket.
        name: The name of the snapshot.
        sequence: The position of the snapshot in the volume's history of changes.
        created: When the snapshot was taken, as a Unix timestamp.
        held: Whether the snapshot was protected from deletion when this object was fetched.
        scheduled: Whether a schedule took the snapshot. The schedule's retention rules apply to such
            snapshots.
    """

    def __init__(self, session: VolumeSession, record: SnapshotRecord) -> None:
        super().__init__(session, record.sequence)
        self._session = session
        self.bucket = session.name
        self._volume = session.volume
        self._record = record
        self.name = record.name
        self.sequence = record.sequence
        self.created = record.created
        self.held = record.held
        self.scheduled = record.scheduled

    async def cached(
        self,
        directory: str | PathLike[str] | None = None,
        *,
        prefix: str = "",
        on_progress: OnProgress | None = None,
        timeout: TimeLimit = OPERATION_SECONDS,
    ) -> CachedSnapshot:
        """Fetch the snapshot's index so that reads go directly to the nodes that store the data.

        The index lists every object and its location, and takes about 100 bytes per object.

        Args:
            directory: A directory in which to cache the index for later runs. It holds up to 4 GiB of
                indexes. By default the index is kept in memory and limited to 256 MiB.
            prefix: Index only the objects with this prefix. Other objects are read in the usual way.
            on_progress: A progress callback. It receives the total number of objects fetched so far.
            timeout: The time limit in seconds for every 1,000 objects.
        """
        index = await fetch_snapshot_index(
            self._session, self._record, prefix_key(prefix), directory, on_progress, timeout
        )
        return CachedSnapshot(self._session, self._record, index)

    @asynccontextmanager
    async def samples(
        self,
        *,
        seed: int = 0,
        epoch: int = 0,
        rank: int = 0,
        world_size: int = 1,
        batch: int = 64,
        prefetch: int = 4,
        start: int = 0,
        prefix: str = "",
        timeout: TimeLimit = OPERATION_SECONDS,
    ) -> AsyncGenerator[AsyncIterator[sample_batches.SampleBatch]]:
        """Iterate over one training epoch in shuffled batches of `(name, data)` pairs.

        Each object appears once per epoch across all ranks. The order depends only on `seed` and `epoch`.

        Use the result in `async with`, which provides an async iterator over the batches.

        Args:
            seed: The seed for shuffling.
            epoch: The epoch number. Each epoch has a different order.
            rank: The index of this process, from 0 to `world_size - 1`.
            world_size: The number of processes that share the epoch.
            batch: The number of samples per batch.
            prefetch: The number of batches to read ahead, from 0 to 64.
            start: The index of the first batch. Use it to resume an epoch.
            prefix: Use only the objects with this prefix.
        """
        share = sample_order.Share(0, seed, epoch, rank, world_size, batch)
        names = sample_names.SampleNames(await self._fetch_index(prefix, timeout), prefix)
        share = replace(share, n=len(names))

        async def read(batch_names: list[str]) -> list[bytes]:
            return await self.read_many(batch_names, timeout=timeout)

        async with sample_batches.prefetch_batches(names, share, start, prefetch, read) as batches:
            yield batches

    async def _fetch_index(self, prefix: str, timeout: TimeLimit) -> SnapshotIndex:
        """Fetch an index that covers `prefix`. A large one goes to a temporary file."""
        key = prefix_key(prefix)
        return await fetch_snapshot_index(
            self._session, self._record, key, None, None, timeout, may_spill=True
        )

    def __repr__(self) -> str:
        return f"<Snapshot {self.bucket}@{self.name} at sequence {self.sequence}>"


@public("blockstore.aio")
class CachedSnapshot(Snapshot):
    """A snapshot with a local index of object locations, as returned by `Snapshot.cached`.

    Reads of indexed objects work as long as the snapshot exists, even while the bucket's owner is
    unavailable.
    """

    def __init__(self, session: VolumeSession, record: SnapshotRecord, known: SnapshotIndex) -> None:
        super().__init__(session, record)
        self._known = known
        self._versions = CachedSnapshotReader(session, known)

    async def _fetch_index(self, prefix: str, timeout: TimeLimit) -> SnapshotIndex:
        """Return the cached index if it covers `prefix`, and otherwise fetch one."""
        if self._known.covers(prefix_key(prefix)):
            return self._known
        return await super()._fetch_index(prefix, timeout)
