"""The chunk table of a volume: placement, length and live bytes of each chunk.

Invariants:

- An extent may be committed only into a chunk in the table, below its sealed length.
- A chunk is never sealed below its committed length.
- A chunk leaves the table only when it is sealed, unreferenced, and can receive no further reference
  (invariant 9: only the owner decides what is garbage).
- An anchor retains all chunks opened up to a sequence for a clone. They are neither dropped nor emptied,
  until every clone has promised not to read them.

A clone also refers to foreign chunks, which belong to other volumes. The table stores only their placements;
their owners count, seal and drop them.

A table may hold millions of chunks. Queries therefore use indexes (`indexes.py`, `space.py`), which every
change keeps current.
"""

from __future__ import annotations

import random
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice
from sys import intern

from blockstore.codec.files.run_file import ForeignChunk, StoredChunk
from blockstore.codec.messages import Extent, Placement
from blockstore.errors import InvalidRequest, Unavailable
from blockstore.ids import ChunkId, DiskId, SessionId
from blockstore.placement.policy import Policy
from blockstore.runtime.loop.deferred_free import free_gradually
from blockstore.runtime.loop.slices import Sliced, for_each_slice, run_unsliced
from blockstore.volume.chunks.chunk_map import ChunkMap
from blockstore.volume.chunks.entry import DATA, JOURNAL, OPEN, PACKED, RUN, ChunkEntry, GroupKey
from blockstore.volume.chunks.indexes import GRADUAL_FREE_CHUNKS, ChunkGroup, ForeignChunks
from blockstore.volume.chunks.space import Selector, SpaceIndex, packing_selector
from blockstore.volume.chunks.table_snapshot import TableSnapshot

__all__ = [
    "DATA",
    "EVERY_CHUNK",
    "JOURNAL",
    "OPEN",
    "PACKED",
    "RUN",
    "ChunkEntry",
    "ChunkTable",
    "IsSettled",
    "with_disk",
]

CANDIDATES_MAX = 2_000
"""Limit for the chunks that one query for reclaimable space returns. A later query finds the others."""
DROPPED_CHUNKS_MAX = 100_000
"""Limit for dropped chunks that await deletion (6 TiB). The fragments of any excess stay on their disks."""
EVERY_CHUNK = 1 << 64
"""Value of `ChunkTable.retained_through` while a clone is being created. It also covers future chunks."""

IsSettled = Callable[[ChunkId, SessionId], bool]
"""Returns True if the session that was granted the chunk will commit no further reference to it."""


class ChunkTable:
    def __init__(self) -> None:
        self.retained_through = -1
        """Chunks opened up to this sequence are retained for clones."""
        self.foreign = ForeignChunks()
        """Chunks of other volumes that this volume refers to or has referred to."""
        self.freed_foreign_bytes = 0
        """The size of the references to those chunks that have been freed since the table was loaded."""
        self.recent_copies = Counter[Extent]()
        """The references that the current record has copied. Freeing them, as in a rename, frees no data."""
        self.in_use: Counter[Placement] = Counter()
        """Number of possibly non-empty chunks per placement. A million chunks share only a few placements."""
        self.groups: dict[GroupKey, ChunkGroup] = {}
        """The sealed, nonempty chunks by placement and faulty shards."""
        self.groups_version = 0
        """Incremented when the keys of `in_use` or `groups` change, or a foreign chunk moves."""
        self._chunks: ChunkMap[ChunkEntry] = ChunkMap()
        self._open: dict[ChunkId, ChunkEntry] = {}
        self._space = SpaceIndex(self._chunks, self._open)
        self._snapshots: list[TableSnapshot] = []
        self._dropped: deque[tuple[ChunkId, Placement]] = deque(maxlen=DROPPED_CHUNKS_MAX)

    def __del__(self) -> None:
        if len(self._chunks) >= GRADUAL_FREE_CHUNKS:
            pages = self._chunks.pages.values()
            free_gradually([*pages, *self._space.summaries.values(), *self.groups.values()])

    def find(self, chunk: ChunkId) -> ChunkEntry | None:
        return self._chunks.find(chunk)

    def find_placement(self, chunk: ChunkId) -> Placement | None:
        """Return the placement of an own or foreign chunk, or None if it is unknown."""
        entry = self._chunks.find(chunk)
        return self.foreign.get(chunk) if entry is None else entry.placement

    def placements_of(self, extents: Iterable[Extent]) -> dict[ChunkId, Placement]:
        """Return the placements of the extents' chunks.

        Raises:
            Unavailable: A chunk was dropped because the value has been replaced.
        """
        placements: dict[ChunkId, Placement] = {}
        for extent in extents:
            placement = self.find_placement(extent.chunk)
            if placement is None:
                raise Unavailable("The value was replaced during the read.").with_remedy("Read it again.")
            placements[extent.chunk] = placement
        return placements

    def check_granted(self, extents: Iterable[Extent], session: SessionId) -> None:
        """Raise InvalidRequest if an extent is outside the chunks granted to the session.

        A client must not refer to a journal, a run or another session's chunk, since that would move its end.
        """
        for extent in extents:
            entry = self._chunks.find(extent.chunk)
            if entry is None:
                continue  # The grant was lost with an earlier epoch. `can_reference` rejects the extent.
            if entry.session != session or entry.purpose != DATA:
                raise InvalidRequest(
                    f"Invalid request from the client: chunk {extent.chunk} was not allocated to that "
                    "client's session."
                )
            n_shards = entry.placement.k if extent.shard < 0 else int(extent.shard < entry.placement.k)
            if extent.length > n_shards * extent.unit:
                raise InvalidRequest(
                    f"Invalid request from the client: a data range of {extent.length} bytes does not fit "
                    "the erasure coding layout given for it."
                )

    def can_reference(self, extents: Iterable[Extent], epoch: int) -> bool:
        """Return True if every extent is in a known chunk and within its length.

        A chunk of an earlier epoch that is still open, because no member responded during the takeover,
        accepts no more references.
        """
        for extent in extents:
            entry = self._chunks.find(extent.chunk)
            if entry is None or (entry.length == OPEN and extent.chunk.epoch < epoch):
                return False
            limit = entry.capacity if entry.length == OPEN else entry.length
            if extent.offset < 0 or extent.unit < 0 or extent.offset + extent.unit > limit:
                return False
        return True

    def set_fragment_disk(self, chunk: ChunkId, shard_index: int, disk: DiskId) -> None:
        """Record the new disk of a fragment. Unknown chunks are ignored."""
        entry, foreign = self._chunks.find(chunk), self.foreign.get(chunk)
        if entry is not None:
            self._preserve(chunk, entry)
            self._leave_group(chunk, entry)
            entry.placement = with_disk(entry.placement, shard_index, disk)
            self._join_group(chunk, entry)
        elif foreign is not None:
            self.foreign[chunk] = with_disk(foreign, shard_index, disk)
            self.groups_version += 1

    def set_faulty(self, chunk: ChunkId, shard_index: int, *, is_faulty: bool) -> None:
        """Record whether a fragment is missing, damaged or inconsistent. Unknown chunks are ignored."""
        entry = self._chunks.find(chunk)
        if entry is not None and bool(entry.faulty >> shard_index & 1) != is_faulty:
            self._leave_group(chunk, entry)
            entry.faulty ^= 1 << shard_index
            self._join_group(chunk, entry)

    def entries(self) -> Iterable[tuple[ChunkId, ChunkEntry]]:
        return self._chunks.items()

    def sealed(self) -> Iterator[tuple[ChunkId, ChunkEntry]]:
        """Yield the chunks that are sealed and not empty."""
        return ((chunk, entry) for chunk, entry in self._chunks.items() if entry.length > 0)

    def walk(self) -> Iterator[ChunkId]:
        """Yield all chunks. The table may change between two of them."""
        return (chunk for key in list(self._chunks.pages) for chunk, _ in self._chunks.page_items(key))

    def shuffled(self, rng: random.Random) -> Iterator[ChunkId]:
        """Yield the sealed, nonempty chunks in random order. The table may change between two of them."""
        keys = list(self._chunks.pages)
        rng.shuffle(keys)
        for key in keys:
            chunks = [chunk for chunk, entry in self._chunks.page_items(key) if entry.length > 0]
            rng.shuffle(chunks)
            yield from chunks

    def open_chunk(self, chunk: ChunkId, entry: ChunkEntry) -> None:
        """Add a chunk to the table unless it is already known."""
        if chunk not in self._chunks:
            self._chunks[chunk] = entry
            self._join_group(chunk, entry)
            if entry.length == OPEN:
                self._open[chunk] = entry
            else:
                self._space.add(chunk, entry)

    def seal(self, chunk: ChunkId, length: int) -> None:
        """Seal the chunk at `length`, or at its committed length if a later reference goes beyond that."""
        entry = self._open.pop(chunk, None)
        if entry is not None:
            self._preserve(chunk, entry)
            self._leave_group(chunk, entry)
            entry.length = max(length, entry.committed)
            self._join_group(chunk, entry)
            self._space.add(chunk, entry)

    def _join_group(self, chunk: ChunkId, entry: ChunkEntry) -> None:
        """Add a nonempty chunk to `in_use` and, if it is sealed, to its group."""
        if not entry.length:
            return
        n_before = self.in_use.get(entry.placement, 0)
        self.in_use[entry.placement] = n_before + 1
        self.groups_version += not n_before
        if entry.length == OPEN:
            return
        key = entry.group_key
        group = self.groups.get(key)
        if group is None:
            group = self.groups[key] = ChunkGroup(*key)
            self.groups_version += 1
        entry.placement = group.placement  # Equal placements share one object.
        group.chunks[chunk] = None
        group.count(entry, 1)

    def _leave_group(self, chunk: ChunkId, entry: ChunkEntry) -> None:
        """Undo `_join_group`."""
        if not entry.length:
            return
        self.in_use[entry.placement] -= 1
        if not self.in_use[entry.placement]:
            del self.in_use[entry.placement]
            self.groups_version += 1
        if entry.length == OPEN:
            return
        key = entry.group_key
        group = self.groups[key]
        del group.chunks[chunk]
        group.count(entry, -1)
        if not group.chunks:
            del self.groups[key]
            self.groups_version += 1

    def _preserve(self, chunk: ChunkId, entry: ChunkEntry) -> None:
        """Let the snapshots keep the current state of an entry that is about to change."""
        for snapshot in self._snapshots:
            snapshot.preserve(chunk, entry)

    def _account(
        self,
        chunk: ChunkId,
        entry: ChunkEntry,
        live_bytes: int,
        end: int = 0,
        repeats: tuple[int, int] | None = None,
    ) -> None:
        """Add `live_bytes` to the chunk, and raise its committed length to `end`.

        `repeats` are the changes of `repeated_min` and `repeated_max`. Without them, added bytes are new
        data, and freed ones may or may not have another reference.
        """
        if self._snapshots:
            self._preserve(chunk, entry)
        is_sealed, small_value_bytes = entry.length != OPEN, 0
        if is_sealed:
            self._space.remove(chunk, entry)
            small_value_bytes = entry.small_value_bytes
        entry.live_bytes += live_bytes
        entry.committed = max(entry.committed, end)
        if repeats or entry.repeated_max:
            least, most = repeats or (min(0, live_bytes), 0)
            entry.bound_repeats(entry.repeated_min + least, entry.repeated_max + most)
        if is_sealed:
            self._space.add(chunk, entry)
            if entry.length and (added := entry.small_value_bytes - small_value_bytes):
                self.groups[entry.group_key].small_value_bytes += added

    def drop(self, chunk: ChunkId) -> None:
        """Remove a chunk and queue it for the deletion of its fragments."""
        entry = self._chunks.pop(chunk, None)
        if entry is not None:
            if self._open.pop(chunk, None) is None:
                self._space.remove(chunk, entry)
            self._leave_group(chunk, entry)
            self._dropped.append((chunk, entry.placement))

    @property
    def has_dropped(self) -> bool:
        """Whether `take_dropped` would return anything."""
        return bool(self._dropped)

    def take_dropped(self) -> list[tuple[ChunkId, Placement]]:
        """Remove and return up to `CANDIDATES_MAX` dropped chunks, whose fragments must be deleted.

        Chunks dropped during replay are included, because the previous owner may have died before it notified
        their members.
        """
        return [self._dropped.popleft() for _ in range(min(len(self._dropped), CANDIDATES_MAX))]

    def mark_claimed(self, extents: Iterable[Extent]) -> None:
        """Record that a put has claimed these extents, whether it is applied or rejected."""
        for extent in extents:
            entry = self._chunks.find(extent.chunk)
            if entry is not None:
                self._preserve(extent.chunk, entry)
                entry.named += _claimed_bytes(extent, entry.placement.k)

    def add_live(self, extents: Iterable[Extent]) -> None:
        """Add the extents to the live bytes and committed length of the volume's own chunks."""
        for chunk, (n_bytes, end) in _by_chunk(extents).items():
            if chunk not in self.foreign:
                self._account(chunk, self._chunks[chunk], n_bytes, end)

    def add_copies(self, extents: Sequence[Extent], *, is_certain: bool = True) -> None:
        """Do what `add_live` does for extents that have a reference already, or that probably have one."""
        for chunk, (n_bytes, end) in _by_chunk(extents).items():
            if chunk not in self.foreign:
                self._account(chunk, self._chunks[chunk], n_bytes, end, (is_certain * n_bytes, n_bytes))
        if is_certain:
            self.recent_copies.update(extents)

    def narrow_repeats(self, chunk: ChunkId, least: int, most: int) -> None:
        """Combine the bounds from a census with those that are known. Unknown chunks are ignored."""
        if (entry := self._chunks.find(chunk)) is not None:
            changes = max(0, least - entry.repeated_min), min(0, most - entry.repeated_max)
            self._account(chunk, entry, 0, repeats=changes)

    def unanchor(self, chunk: ChunkId, opened: int) -> None:
        """Exempt a chunk from the anchors that end before the sequence. Unknown chunks are ignored."""
        entry = self._chunks.find(chunk)
        if entry is not None and entry.opened < opened:
            self._preserve(chunk, entry)
            entry.opened = opened
            if entry.length != OPEN:
                self._space.remove(chunk, entry)
                self._space.add(chunk, entry)

    def mark_committed(self, extents: Iterable[Extent]) -> None:
        """Mark the extents of a run or checkpoint head as committed, so that no seal truncates them."""
        for chunk, (_, end) in _by_chunk(extents).items():
            entry = self._chunks.find(chunk)
            if entry is not None:
                self._account(chunk, entry, 0, end)

    def free(self, extents: Iterable[Extent]) -> None:
        """Subtract the extents from the live bytes of their chunks."""
        if self.recent_copies:
            extents = self._free_copied(extents)
        for chunk, (n_bytes, _) in _by_chunk(extents).items():
            entry = self._chunks.find(chunk)
            if entry is not None:
                self._account(chunk, entry, -n_bytes)
            elif chunk in self.foreign:
                self.freed_foreign_bytes += n_bytes

    def _free_copied(self, extents: Iterable[Extent]) -> list[Extent]:
        """Free the extents that certainly keep another reference, and return the others."""
        copies, kept, others = self.recent_copies, list[Extent](), list[Extent]()
        for extent in extents:
            if copies.get(extent):
                copies[extent] -= 1
                kept.append(extent)
            else:
                others.append(extent)
        for chunk, (n_bytes, _) in _by_chunk(kept).items():
            if (entry := self._chunks.find(chunk)) is not None:
                self._account(chunk, entry, -n_bytes, repeats=(-n_bytes, -n_bytes))
        return others

    def free_all(self) -> None:
        """Mark all chunks as unreferenced. This is cheap after `free_all_sliced`."""
        run_unsliced(self.free_all_sliced())

    def free_all_sliced(self) -> Sliced[None]:
        """Mark all chunks as unreferenced. The table must not change between the slices."""

        def free(entries: list[tuple[ChunkId, ChunkEntry]]) -> None:
            for chunk, entry in entries:
                self._account(chunk, entry, -entry.live_bytes)

        keys = [key for key, summary in self._space.summaries.items() if summary.live_bytes]
        free(self.open_chunks())
        return for_each_slice((item for key in keys for item in self._chunks.page_items(key)), free)

    def open_chunks(self, purpose: str | None = None) -> list[tuple[ChunkId, ChunkEntry]]:
        """Return the unsealed chunks, optionally only those with this purpose."""
        return [(chunk, entry) for chunk, entry in self._open.items() if purpose in (None, entry.purpose)]

    def n_open(self, session: SessionId) -> int:
        """Return the number of chunks that the session has open."""
        return sum(entry.session == session for entry in self._open.values())

    def dead_chunks(
        self, needed: frozenset[ChunkId], is_settled: IsSettled = lambda *_: False
    ) -> list[tuple[ChunkId, ChunkEntry]]:
        """Return the sealed, unreferenced chunks that are not in `needed`.

        `needed` covers the journal, the checkpoint and requests in flight. A large value is committed long
        after its first chunks fill up, so a client's chunk is dead only if puts have claimed every byte or
        `is_settled` holds for it.
        """
        return self._reclaimable(lambda summary, _: summary.dead, needed, is_settled)

    def chunks_to_pack(
        self,
        needed: frozenset[ChunkId],
        is_settled: IsSettled,
        policy: Policy,
        *,
        journals_too: bool,
    ) -> list[tuple[ChunkId, ChunkEntry]]:
        """Return the chunks whose live values should be moved, lowest live ratio first.

        These are mostly dead chunks, chunks of another policy and, with `journals_too`, retired journal
        chunks.
        """
        candidates = self._reclaimable(
            packing_selector(policy, journals_too=journals_too), needed, is_settled
        )
        return sorted(candidates, key=lambda item: (item[1].distinct_bytes / item[1].stored_bytes, item[0]))

    def tiny(self, needed: frozenset[ChunkId], is_settled: IsSettled) -> list[tuple[ChunkId, ChunkEntry]]:
        """Return the sealed chunks that are nearly empty but still hold live data.

        Each costs a file on every disk of its group and an entry in every checkpoint.
        """
        return self._reclaimable(lambda summary, _: summary.tiny, needed, is_settled)

    def _reclaimable(
        self, select: Selector, needed: frozenset[ChunkId], is_settled: IsSettled
    ) -> list[tuple[ChunkId, ChunkEntry]]:
        """Return up to `CANDIDATES_MAX` selected chunks that are not needed and can gain no reference."""
        settled = (
            (chunk, entry)
            for chunk, entry in self._space.candidates(select, self.retained_through)
            if chunk not in needed
            and (entry.purpose != DATA or entry.is_fully_claimed or is_settled(chunk, entry.session))
        )
        return list(islice(settled, CANDIDATES_MAX))

    def count_live_bytes(self) -> int:
        """Return an upper bound for the bytes that versions refer to. Each extent counts once."""
        return self._space.live_bytes()

    def count_doubtful_bytes(self) -> int:
        """Return by how much that bound may be too high."""
        return self._space.doubtful_bytes()

    def bytes_under_other_policy(self, policy: Policy) -> int:
        """Return the live bytes that still have to be moved out of chunks of another policy."""
        return self._space.bytes_under_other_policy(policy, self.retained_through)

    def journals_with_values(self) -> Iterator[tuple[ChunkId, ChunkEntry]]:
        """Yield the journal chunks, sealed or open, that hold live values and that no clone retains."""
        yield from self._space.candidates(lambda summary, _: summary.journals, self.retained_through)
        for chunk, entry in self._open.items():
            if entry.purpose == JOURNAL and entry.live_bytes > 0 and entry.opened > self.retained_through:
                yield chunk, entry

    def retained_for_clones(self) -> tuple[int, int]:
        """Return the number of chunks retained for clones and their bytes that this volume no longer uses."""
        return self._space.retained(self.retained_through)

    def data_opened_to(self, ends: Iterable[int]) -> int:
        """Return an upper bound for the data shared with clones that are anchored at the sequences `ends`.

        For each sequence, all user data in chunks opened up to it is counted, including dead bytes.
        """
        return self._space.data_opened_to(ends)

    def small_value_bytes(self) -> Iterator[tuple[Placement, int]]:
        """Yield placements with live bytes that an owner can serve locally. A placement may repeat."""
        holders: list[ChunkGroup | ChunkEntry] = [*self.groups.values(), *self._open.values()]
        for holder in holders:
            if holder.small_value_bytes:
                yield holder.placement, holder.small_value_bytes

    def __len__(self) -> int:
        return len(self._chunks)

    def totals(self) -> dict[str, int]:
        """Return the totals for `VolumeInfo` and metrics."""
        stored_bytes = disk_bytes = 0
        for group in self.groups.values():
            disks = group.placement.disks
            stored_bytes += group.length_bytes * group.placement.k
            disk_bytes += group.length_bytes * (len(disks) - disks.count(0))
        return {
            "chunks": len(self._chunks),
            "chunks_open": len(self._open),
            "live_bytes": self._space.live_bytes(),
            "stored_bytes": stored_bytes,
            "disk_bytes": disk_bytes,
        }

    def snapshot(self) -> TableSnapshot:
        """Return a frozen view of the table, at a cost proportional to the number of its pages."""
        return TableSnapshot(self._chunks, self.foreign, self._snapshots)

    def to_stored(self) -> tuple[StoredChunk, ...]:
        """Return the chunk entries in checkpoint format, in one step."""
        return tuple(entry.to_stored(chunk) for chunk, entry in self._chunks.items())

    def load(self, stored: Iterable[StoredChunk]) -> None:
        """Add the chunk entries from a checkpoint."""
        for item in stored:
            entry = ChunkEntry(
                item.placement,
                item.capacity,
                intern(item.purpose),
                item.session,
                item.length,
                item.live_bytes,
                item.committed,
                item.named,
                item.opened,
            )
            if item.repeated_max > 0:
                entry.bound_repeats(item.repeated_min, item.repeated_max)
            elif item.repeated_max < 0:
                entry.bound_repeats(entry.live_bytes - entry.data_bytes, entry.live_bytes)
            self.open_chunk(item.chunk, entry)

    def foreign_to_stored(self) -> tuple[ForeignChunk, ...]:
        """Return the placements of other volumes' chunks in checkpoint format, in one step."""
        return tuple(ForeignChunk(chunk, placement) for chunk, placement in self.foreign.items())

    def load_foreign(self, stored: Iterable[ForeignChunk]) -> None:
        """Add the placements of other volumes' chunks from a checkpoint."""
        for item in stored:
            self.foreign[item.chunk] = item.placement


def with_disk(placement: Placement, shard_index: int, disk: DiskId) -> Placement:
    """Return a copy of the placement with one shard on a different disk."""
    disks = placement.disks
    return Placement(placement.k, placement.m, (*disks[:shard_index], disk, *disks[shard_index + 1 :]))


def _by_chunk(extents: Iterable[Extent]) -> dict[ChunkId, tuple[int, int]]:
    """Return the total length of the extents in each chunk, and the fragment offset where the last ends."""
    sums: dict[ChunkId, tuple[int, int]] = {}
    for extent in extents:
        n_bytes, end = sums.get(extent.chunk, (0, 0))
        sums[extent.chunk] = (n_bytes + extent.length, max(end, extent.offset + extent.unit))
    return sums


def _claimed_bytes(extent: Extent, k: int) -> int:
    """Return the bytes per fragment that the extent claims. The k extents of a shared stripe split it."""
    if extent.shard < 0:
        return extent.unit
    return (extent.shard + 1) * extent.unit // k - extent.shard * extent.unit // k
