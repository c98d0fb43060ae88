"""Is every fragment where its volume's owner says it is, whole, and nothing else anywhere?

Pure: what owners' chunk tables and disks' own lists say goes in, and what is wrong comes out. `watch.py`
takes both from the running nodes."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping

from blockstore.codec.messages import FragmentState
from blockstore.ids import ChunkId, DiskId, VolumeId
from blockstore.volume.chunks.chunk_choice import NO_DISK
from blockstore.volume.chunks.chunk_table import OPEN, ChunkEntry

Tables = Mapping[VolumeId, Mapping[ChunkId, ChunkEntry]]
Held = Mapping[DiskId, Mapping[ChunkId, FragmentState]]


def lacking(tables: Tables, held: Held) -> Iterator[str]:
    """Fragments that are not there, or not whole: one more loss may be one too many."""
    for table in tables.values():
        for chunk, entry in table.items():
            there = {disk: held.get(disk, {}).get(chunk) for disk in entry.placement.disks if disk != NO_DISK}
            for shard, disk in enumerate(entry.placement.disks):
                state = there.get(disk)
                if entry.length > 0 and disk == NO_DISK:
                    yield f"shard {shard} of {chunk} is nowhere"
                elif entry.length > 0 and not _is_whole(state, shard, entry.length):
                    yield f"shard {shard} of {chunk} ({entry.length} bytes) is {state} on disk {disk}"
                elif entry.length == OPEN and disk != NO_DISK and disk not in held:
                    yield f"disk {disk}, which has {chunk}, is not there"
                elif entry.length == OPEN and disk != NO_DISK and state is None and any(there.values()):
                    yield f"{chunk} is open, and not on disk {disk}"


def _is_whole(state: FragmentState | None, shard: int, length: int) -> bool:
    return (
        state is not None
        and state.sealed
        and not state.damaged
        and (state.length, state.shard_index) == (length, shard)
    )


def holes(tables: Tables) -> Iterator[str]:
    """Open chunks that were given too few disks, and have them still."""
    for table in tables.values():
        for chunk, entry in table.items():
            if entry.length == OPEN and NO_DISK in entry.placement.disks:
                yield f"{chunk} is still open on {entry.placement.disks}"


def strays(tables: Tables, held: Held, unowned: Collection[VolumeId]) -> Iterator[str]:
    """Fragments that nobody knows of. `unowned` volumes were deleted, and clones need them."""
    for disk, fragments in held.items():
        for chunk in fragments:
            entry = tables.get(chunk.volume, {}).get(chunk)
            if chunk.volume not in unowned and (entry is None or disk not in entry.placement.disks):
                yield f"disk {disk} has a fragment of {chunk}, which is not known to be there"


def in_short(problems: Iterable[str], most: int = 5) -> str:
    found = list(problems)
    return "; ".join(found[:most]) + (f"; and {len(found) - most} more" if len(found) > most else "")
