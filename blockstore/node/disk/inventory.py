"""The inventory of the fragments on one disk.

A slot with two damaged header copies holds an unknown chunk. While such slots exist, no listing is complete,
and a missing chunk may be present with any length. It is reported as unidentified with length 0, because
omitting it would mean that it never had any data.

The same applies to a disk that was restored from an older copy. Its open fragments may also have been longer,
but its sealed fragments are unaffected.

A large disk holds a million fragments, so no method walks all of them.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from itertools import islice

from sortedcontainers import SortedList

from blockstore.codec.messages import FragmentState
from blockstore.ids import ChunkId, DiskId, VolumeId
from blockstore.node.disk.fragment import Fragment


class FragmentInventory:
    def __init__(self, disk_id: DiskId, is_tombstoned: Callable[[ChunkId], bool]) -> None:
        self._disk_id, self._is_tombstoned = disk_id, is_tombstoned
        self.by_chunk: dict[ChunkId, Fragment] = {}
        self.open: dict[ChunkId, Fragment] = {}
        """The fragments that are not sealed."""
        self.used_bytes = 0
        """The disk space allocated to all fragments."""
        self.unreadable: list[int] = []
        """The slots whose content cannot be identified."""
        self.is_copy = False
        """True if the disk was restored from an older copy and some owners have yet to confirm it."""
        self._confirmed: set[VolumeId] = set()
        self._sorted_chunks: SortedList[ChunkId] = SortedList()
        self._sealed_bytes = 0

    def put(self, fragment: Fragment) -> None:
        """Add a fragment and count its allocated bytes."""
        if fragment.chunk in self.by_chunk:
            self.drop(fragment.chunk)
        self.by_chunk[fragment.chunk] = fragment
        self._sorted_chunks.add(fragment.chunk)
        self.used_bytes += fragment.allocated_bytes
        if fragment.sealed:
            self._sealed_bytes += fragment.durable
        else:
            self.open[fragment.chunk] = fragment

    def on_sealed(self, fragment: Fragment) -> None:
        """Record that the fragment's length is final."""
        if self.open.get(fragment.chunk) is fragment:
            del self.open[fragment.chunk]
            self._sealed_bytes += fragment.durable

    def drop(self, chunk: ChunkId) -> None:
        """Remove a chunk's fragment and subtract its allocated bytes."""
        fragment = self.by_chunk.pop(chunk)
        self._sorted_chunks.remove(chunk)
        self.used_bytes -= fragment.allocated_bytes
        if self.open.pop(chunk, None) is None:
            self._sealed_bytes -= fragment.durable

    def take(self, fragment: Fragment, n_bytes: int) -> None:
        """Record that the fragment now occupies `n_bytes` on the disk."""
        if self.by_chunk.get(fragment.chunk) is fragment:
            self.used_bytes += n_bytes - fragment.allocated_bytes
        fragment.allocated_bytes = n_bytes

    def states(self, chunks: Iterable[ChunkId]) -> tuple[FragmentState, ...]:
        """Return the states of those `chunks` that are, or may be, on this disk."""
        states = list[FragmentState]()
        for chunk in chunks:
            fragment = self.by_chunk.get(chunk)
            if fragment is not None:
                states.append(self._state(fragment))
            elif (self.unreadable or self.is_copy) and not self._is_tombstoned(chunk):
                states.append(
                    FragmentState(
                        self._disk_id,
                        chunk,
                        0,
                        False,
                        True,
                        forgotten=self.is_copy,
                        is_unidentified=bool(self.unreadable),
                    )
                )
        return tuple(states)

    def chunks_of(self, volume: VolumeId) -> list[ChunkId]:
        """Return the volume's chunks that have a fragment on this disk."""
        return list(self._chunks_after(None, volume))

    def page(
        self, after: ChunkId | None, limit: int, volume: VolumeId | None = None
    ) -> tuple[tuple[FragmentState, ...], bool]:
        """Return a page of states ordered by chunk ID, and whether it ends a complete inventory."""
        chunks = self._chunks_after(after, volume)
        states = tuple(self._state(self.by_chunk[chunk]) for chunk in islice(chunks, max(1, limit)))
        return states, next(chunks, None) is None and not self.unreadable

    def fragments_after(self, after: ChunkId | None) -> Iterator[Fragment]:
        """Yield the later fragments in order of chunk ID. The inventory must not change meanwhile."""
        return (self.by_chunk[chunk] for chunk in self._chunks_after(after, None))

    def newest_chunk(self, volume: VolumeId) -> ChunkId:
        """Return the last chunk of a volume that has fragments on this disk."""
        return self._sorted_chunks[self._sorted_chunks.bisect_left(_start_of(volume + 1)) - 1]

    @property
    def data_bytes(self) -> int:
        """The durable length of all fragments."""
        return self._sealed_bytes + sum(fragment.durable for fragment in self.open.values())

    def _chunks_after(self, after: ChunkId | None, volume: VolumeId | None) -> Iterator[ChunkId]:
        """Iterate in order over the chunks that follow `after`, of one volume or of all."""
        end = None
        if volume is not None:
            start, end = _start_of(volume), _start_of(volume + 1)
            after = start if after is None else max(after, start)
        return self._sorted_chunks.irange(after, end, inclusive=(False, False))

    def forget(self) -> None:
        """Mark the disk as restored from an older copy, so that its open fragments accept no more appends."""
        self.is_copy = True
        self._confirmed.clear()
        for fragment in self.open.values():
            fragment.doubtful = fragment.damaged = True

    def take_unneeded(self, volume: VolumeId, needed: Collection[VolumeId]) -> list[int]:
        """Record that a volume's owner found its fragments intact, and return the slots to set aside.

        Once all `needed` volumes have confirmed, nothing depends on the unreadable slots, and the disk no
        longer counts as an older copy.
        """
        self._confirmed.add(volume)
        if not self._confirmed.issuperset(needed):
            return []
        unneeded, self.unreadable, self.is_copy = self.unreadable, [], False
        return unneeded

    def _state(self, fragment: Fragment) -> FragmentState:
        """Return the fragment's state as reported in messages."""
        return FragmentState(
            self._disk_id,
            fragment.chunk,
            fragment.durable,
            fragment.sealed,
            fragment.doubtful,
            fragment.damaged or fragment.failed is not None,
            fragment.header.shard_index,
            self.is_copy and fragment.doubtful and not fragment.sealed,
            fragment.has_lost_tail,
            fragment.is_known,
            fragment.find_acknowledged_length(),
            is_tail_discarded=fragment.header.is_tail_discarded,
        )


def _start_of(volume: int) -> ChunkId:
    """Return a bound that sorts before all chunks of the volume, and after those of earlier volumes."""
    return ChunkId(VolumeId(volume), -1, -1)
