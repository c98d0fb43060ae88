"""Packing: selecting values to relocate and laying them out in stripes.

The module performs no I/O; `packing_driver.py` reads, writes and journals the moves. Values move for two
reasons. Those written inline in the journal are replicated and belong in stripes of the volume's policy. A
mostly dead chunk can be reclaimed only after its live values have left. Values move in key order, so that
reading a key range or directory touches few fragments.

Small values share a stripe. Each is stored entirely in one data shard, so reading it takes one read from one
node.

    keys      a  b  c  d  e  f                k = 2
    shard 0   aaaabbbccc..                    unit: as short as these values allow
    shard 1   ddddddeefff.

For a value larger than one append, only the affected extents move. The small last part of a multipart upload
is in the journal and must not cause gigabytes to be copied.

An extent is written once, however many versions refer to it. `reference_groups.py` brings those together.

A move changes only the location of a version, so it needs no condition: if the version was replaced, the move
has no effect. After a crash before the move record is durable, the new bytes are garbage; after it, the old
ones are. Reads verify checksums, so a move never gives corrupt data a valid checksum.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise

import msgspec

from blockstore.chunk.striping import piece_bytes_max, unit_of
from blockstore.codec.crc_combination import combine_crcs
from blockstore.codec.files.journal_record import MovedRecord
from blockstore.codec.files.run_file import StoredVersion
from blockstore.codec.messages import Extent
from blockstore.config import SHARD_ALIGN_BYTES
from blockstore.ids import ChunkId, KiB, MiB
from blockstore.placement.policy import Policy
from blockstore.volume.chunks.entry import PACKED
from blockstore.volume.chunks.table import JOURNAL, ChunkEntry

ROUND_BYTES_MAX = 256 * MiB
"""Limit for the live bytes of the chunks that one pass over the keys empties."""
RETIRED_JOURNAL_BYTES_MIN = 16 * MiB
"""Minimum live bytes in retired journal chunks that justify a pass over the keys."""
GAIN_BYTES_MIN = 16 * MiB
"""Minimum reclaimable bytes in mostly dead chunks that justify a pass over the keys."""
PINNED_BYTES_MIN = 8 * MiB
"""Minimum garbage for which an idle owner stops using one of its own chunks."""
MOVES_PER_RECORD, EXTENTS_PER_RECORD = 500, 24_000
JOINED_READ_BYTES_MAX = 256 * KiB
TIGHT_GROWTH_MAX = 33 / 32
"""Limit for the size of a shared stripe relative to separate ones, when disks are short of space."""

ValueMove = tuple[bytes, int, tuple[Extent, ...]]
ChunkSelection = Sequence[tuple[ChunkId, ChunkEntry]]


@dataclass(frozen=True, slots=True, eq=False)
class PackItem:
    """A value to move, with the key and sequence of every version that has the same extents."""

    key: bytes
    version: StoredVersion
    references: tuple[tuple[bytes, int], ...]

    def moves(self, extents: tuple[Extent, ...]) -> Iterator[ValueMove]:
        """Return the moves that point each of the item's versions to `extents`."""
        return ((key, sequence, extents) for key, sequence in self.references)


class PackedStripe(msgspec.Struct, frozen=True):
    """Items that share a stripe. Shard i holds `items[bounds[i]:bounds[i + 1]]` back to back."""

    items: Sequence[PackItem]
    bounds: tuple[int, ...]
    unit: int

    def shards(self) -> Iterator[Sequence[PackItem]]:
        """Return the items grouped by data shard."""
        return (self.items[first:last] for first, last in pairwise(self.bounds))

    def content(self, values: Sequence[bytes]) -> bytes:
        """Return the stripe's padded bytes, built from the items' values."""
        shards = (b"".join(values[first:last]) for first, last in pairwise(self.bounds))
        return b"".join(shard.ljust(self.unit, b"\0") for shard in shards)

    def moves(self, written: Extent) -> Iterator[ValueMove]:
        """Return the moves of all items, given the extent of the written stripe."""
        return (move for item, extent in self.item_extents(written) for move in item.moves((extent,)))

    def item_extents(self, written: Extent) -> Iterator[tuple[PackItem, Extent]]:
        """Yield each item with its new extent, given that the stripe is stored at `written`."""
        is_shared = len(self.bounds) > 2  # A replicated chunk has one shard and needs no index.
        for index, items in enumerate(self.shards()):
            offset = written.offset
            for item in items:
                size, crc = item.version.size, item.version.crc
                yield item, Extent(written.chunk, offset, size, size, crc, index if is_shared else -1)
                offset += size


def choose_chunks(
    candidates: ChunkSelection, policy: Policy, bytes_max: int = ROUND_BYTES_MAX, *, is_due: bool = False
) -> ChunkSelection:
    """Return the candidates to empty in the next pass, or none if a pass is not worthwhile.

    Chunks of another policy always justify a pass, and so does `is_due`. The result has at most `bytes_max`
    live bytes, unless it is a single chunk.
    """
    journal_bytes = sum(entry.distinct_bytes for _, entry in candidates if entry.purpose == JOURNAL)
    gain = _reclaimable_bytes(candidates)
    is_below_threshold = journal_bytes < RETIRED_JOURNAL_BYTES_MIN and gain < GAIN_BYTES_MIN
    if is_below_threshold and not is_due and all(entry.matches_policy(policy) for _, entry in candidates):
        return ()
    chosen: list[tuple[ChunkId, ChunkEntry]] = []
    n_bytes = 0
    for chunk, entry in candidates:
        n_bytes += entry.distinct_bytes
        if chosen and n_bytes > bytes_max:
            break
        chosen.append((chunk, entry))
    return chosen


def _reclaimable_bytes(candidates: ChunkSelection) -> int:
    """Estimate the bytes that emptying the candidates would free.

    A few small values can fill less than half of their stripe. Repacking only these values would write the
    same padding again, and the new chunk would be the next candidate.
    """
    if len(candidates) == 1 and _may_be_one_padded_stripe(candidates[0][1]):
        return 0
    return sum(entry.stored_bytes - entry.distinct_bytes for _, entry in candidates)


def _may_be_one_padded_stripe(entry: ChunkEntry) -> bool:
    """Return True if a packed chunk is no longer than one stripe with all its live values in one shard."""
    k = entry.placement.k
    stripe_bytes_max = min(k * entry.distinct_bytes, piece_bytes_max(k))
    return entry.purpose == PACKED and entry.length <= unit_of(stripe_bytes_max, k)


def pins_garbage(entry: ChunkEntry | None, written_bytes: int = 0) -> bool:
    """Return True if a chunk that is still in use is mostly dead, and worth retiring for that reason.

    `written_bytes` is what its writer has appended. The entry omits data that was never referenced.
    """
    if entry is None:
        return False
    return max(entry.data_bytes, written_bytes) - entry.distinct_bytes >= max(
        PINNED_BYTES_MIN, entry.distinct_bytes + 1
    )


def items_of(key_versions: Iterable[tuple[bytes, StoredVersion]]) -> Iterator[PackItem]:
    """Group versions, which must be in key order, into one item per stored value."""
    by_extents: dict[tuple[Extent, ...], list[tuple[bytes, StoredVersion]]] = {}
    for pair in key_versions:
        by_extents.setdefault(pair[1].extents, []).append(pair)
    for pairs in by_extents.values():
        yield PackItem(*pairs[0], tuple([(key, version.sequence) for key, version in pairs]))


def plan_stripes(
    items: Iterable[PackItem], k: int, *, is_tight: bool = False
) -> tuple[list[PackedStripe], list[PackItem]]:
    """Lay out key-ordered items for k data shards. Return the shared stripes and the remaining items.

    The remaining items get their own stripes. They are the large ones, and the last few if sharing would
    waste more space. With `is_tight`, so are all others whose stripe would need much padding.
    """
    unit_max = piece_bytes_max(k) // k
    small: list[PackItem] = []
    unshared: list[PackItem] = []
    for item in items:
        is_small = item.version.size <= unit_max and len(item.version.extents) <= 1
        (small if is_small else unshared).append(item)
    stripes: list[PackedStripe] = []
    while small:
        bounds = _fill(small, k, unit_max)
        batch, small = small[: bounds[-1]], small[bounds[-1] :]
        stripe = _shortest_stripe(batch, k, unit_max)
        growth = stripe.unit / sum(unit_of(item.version.size, k) for item in batch)
        if growth <= 1 or (growth <= TIGHT_GROWTH_MAX if is_tight else small):
            stripes.append(stripe)
        else:
            unshared += batch
    return stripes, unshared


def join_adjacent(values: Iterable[tuple[Extent, ...]]) -> list[tuple[tuple[Extent, ...], list[int]]]:
    """Combine consecutive small values that are stored back to back. Return each read with its values' sizes.

    The checksum of a combined extent follows from those of its values, so the read is verified as usual.
    """
    reads: list[tuple[tuple[Extent, ...], list[int]]] = []
    for extents in values:
        if reads and len(extents) == 1 == len(reads[-1][0]) and _is_followed_by(reads[-1][0][0], extents[0]):
            (first,), sizes = reads[-1]
            sizes.append(extents[0].length)
            length, crc = first.length + sizes[-1], combine_crcs(first.crc, extents[0].crc, sizes[-1])
            reads[-1] = (Extent(first.chunk, first.offset, length, length, crc, first.shard),), sizes
        else:
            reads.append((extents, [sum(extent.length for extent in extents)]))
    return reads


def _is_followed_by(first: Extent, second: Extent) -> bool:
    return (
        (first.offset + first.unit, first.shard, first.chunk) == (second.offset, second.shard, second.chunk)
        and (first.length, second.length) == (first.unit, second.unit)
        and first.length + second.length <= JOINED_READ_BYTES_MAX
    )


def records_of(moves: Sequence[ValueMove], existing: Iterable[Extent] = ()) -> Iterator[MovedRecord]:
    """Yield the moves as journal records of limited size. Earlier moves have named the `existing` extents."""
    named, start = set(existing), 0
    while start < len(moves):
        end, extents = start, list[Extent]()
        while end < min(len(moves), start + MOVES_PER_RECORD) and len(extents) < EXTENTS_PER_RECORD:
            extents += moves[end][2]
            end += 1
        repeated = dict.fromkeys(extent for extent in extents if extent in named)
        yield MovedRecord(tuple(moves[start:end]), tuple(repeated))
        named.update(extents)
        start = end


def _fill(items: Sequence[PackItem], k: int, unit: int) -> tuple[int, ...]:
    """Fill k shards of `unit` bytes greedily, and return the item indexes of the shard boundaries."""
    bounds = [0]
    used = 0
    for index, item in enumerate(items):
        size = item.version.size
        if used + size > unit:
            if len(bounds) == k:
                return (*bounds, index)
            bounds.append(index)
            used = 0
        used += size
    bounds.append(len(items))
    return tuple(bounds + [len(items)] * (k + 1 - len(bounds)))


def _shortest_stripe(items: Sequence[PackItem], k: int, unit_max: int) -> PackedStripe:
    """Return the stripe with the shortest shards for items that fit k shards of `unit_max` bytes.

    Greedy filling is optimal for a fixed order, so the fit is monotonic in the length and a binary search
    works.
    """
    low = max(unit_of(sum(item.version.size for item in items), k), *(_aligned(item, k) for item in items))
    high = unit_max
    step = 1 if k == 1 else SHARD_ALIGN_BYTES
    while low < high:
        middle = (low + high) // (2 * step) * step
        if _fill(items, k, middle)[-1] == len(items):
            high = middle
        else:
            low = middle + step
    return PackedStripe(items, _fill(items, k, low), low)


def _aligned(item: PackItem, k: int) -> int:
    """Return the item's size, rounded up to the shard alignment if it is erasure-coded."""
    step = 1 if k == 1 else SHARD_ALIGN_BYTES
    return -(-item.version.size // step) * step
