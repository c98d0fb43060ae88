"""In-memory storage for the LSM runs of a volume index, with fetching of missing blocks."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from blockstore.codec.files.run_file import RunEntry, RunInfo, decode_index
from blockstore.codec.messages import Extent, Placement
from blockstore.ids import ChunkId, DiskId, VolumeId
from blockstore.volume.journal.checkpoint import WrittenExtents
from blockstore.volume.lsm.block_cache import BlockCache
from blockstore.volume.lsm.compaction import RunMerge
from blockstore.volume.lsm.run_builder import RunBuilder
from blockstore.volume.lsm.sorted_run import BlocksMissing, SortedRun
from blockstore.volume.lsm.versioned_map import VersionedMap

EXTENT_BYTES = 50
"""Small enough that blocks cross extent boundaries."""


class RunStore:
    def __init__(
        self,
        volume: VolumeId,
        block_bytes: int = 1,
        contents: dict[tuple[Extent, ...], bytes] | None = None,
    ) -> None:
        """Create the store.

        With `block_bytes=1`, each entry gets its own block. Volumes may share `contents`.
        """
        self.n_fetched = 0
        self._volume, self._block_bytes = volume, block_bytes
        self._contents = {} if contents is None else contents

    def write(self, data: bytes) -> WrittenExtents:
        chunk = ChunkId(self._volume, 9, len(self._contents) + 1)
        extents = tuple(
            Extent(chunk, at, min(EXTENT_BYTES, len(data) - at), min(EXTENT_BYTES, len(data) - at), 0)
            for at in range(0, len(data), EXTENT_BYTES)
        )
        self._contents[extents] = data
        return WrittenExtents(extents, {chunk: Placement(1, 0, (DiskId(1),))}, len(data))

    def run_of(self, entries: Sequence[RunEntry], cache: BlockCache, sequence: int = 1) -> SortedRun:
        builder = RunBuilder(self._volume, sequence, len(entries), self._block_bytes)
        builder.note_chunks_of(entries)
        blocks = builder.add(entries)
        rest, _ = builder.finish()
        written = self.write(blocks + rest)
        return self.open(
            RunInfo(
                written.extents, written.placements, written.size, sequence, builder.n_keys, builder.size
            ),
            cache,
        )

    def open(self, info: RunInfo, cache: BlockCache) -> SortedRun:
        """Open a run from its checkpoint metadata, as a takeover does."""
        data = memoryview(self._contents[info.extents])[info.index_at :]
        return SortedRun(self._volume, info, decode_index(info.volume or self._volume, info, data), cache)

    def data_of(self, run: SortedRun, first: int, last: int) -> memoryview:
        """Return the bytes of blocks [first, last), read through the run's extents."""
        extents, start, end = run.extents_of(first, last)
        content = self._contents[run.info.extents]
        data = b"".join(content[extent.offset : extent.offset + extent.length] for extent in extents)
        return memoryview(data)[start:end]

    def entries_of(self, run: SortedRun) -> list[RunEntry]:
        if not run.n_blocks:
            return []
        bodies = run.bodies(0, run.n_blocks, self.data_of(run, 0, run.n_blocks))
        return [entry for body in bodies for entry in run.entries_in(body)]

    def fetch(self, missing: BlocksMissing) -> None:
        for run, first, last in missing.ranges:
            self.n_fetched += last - first
            run.cache_blocks(first, last, self.data_of(run, first, last))

    def asked[T](self, ask: Callable[[], T]) -> T:
        """Call the function, fetching missing blocks and retrying until it returns."""
        while True:
            try:
                return ask()
            except BlocksMissing as missing:
                self.fetch(missing)

    def merged(self, inputs: Sequence[SortedRun], *, with_oldest: bool) -> list[RunEntry]:
        """Merge the runs, given newest first, block by block and return the resulting entries."""
        merge = RunMerge(len(inputs), lambda key: not with_oldest)
        next_blocks = [0] * len(inputs)
        entries: list[RunEntry] = []
        while not merge.is_done:
            while (source := merge.needs()) is not None:
                run, block = inputs[source], next_blocks[source]
                if block == run.n_blocks:
                    merge.end(source)
                    continue
                (body,) = run.bodies(block, block + 1, self.data_of(run, block, block + 1))
                merge.push(source, run.entries_in(body))
                next_blocks[source] += 1
            entries += merge.take()
        return entries

    def flush(self, keys: VersionedMap) -> SortedRun | None:
        """Write the memtable as a run. Return None if it is empty."""
        entries = list(keys.freeze().entries_from(b""))
        run = self.run_of(entries, keys.cache) if entries else None
        keys.on_run_written(run)
        return run
