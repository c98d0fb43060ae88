"""The payloads, checksums and extents of one append to every member of a chunk. This module is pure."""

from __future__ import annotations

from collections.abc import Sequence

from blockstore.chunk.gathered import ValueView
from blockstore.chunk.striping import data_shards
from blockstore.codec.checksum import crc32c
from blockstore.codec.erasure import erasure_code
from blockstore.codec.messages import Extent
from blockstore.config import SHARD_UNIT_BYTES
from blockstore.ids import ChunkId
from blockstore.runtime.interfaces import Buffer

_SPARE_SHARDS_MAX = 16


class ParityPool:
    """Reusable parity buffers. Allocating fresh memory costs more than computing the parity."""

    def __init__(self) -> None:
        self._spare_shards: list[bytearray] = []

    def take(self, unit: int, m: int) -> list[bytearray]:
        """Return `m` buffers of `unit` bytes, reusing spare ones if they have the standard size."""
        if unit != SHARD_UNIT_BYTES:
            return [bytearray(unit) for _ in range(m)]
        spare = self._spare_shards
        return [spare.pop() if spare else bytearray(unit) for _ in range(m)]

    def recycle(self, parity: list[bytearray]) -> None:
        """Return parity buffers to the pool once every member has stored them and no connection uses them."""
        if parity and len(parity[0]) == SHARD_UNIT_BYTES and len(self._spare_shards) < _SPARE_SHARDS_MAX:
            self._spare_shards += parity


def split_parts(view: ValueView, start: int, length: int, n_parts: int) -> tuple[memoryview, ...]:
    """Return `length` bytes from `start` as `n_parts` views of equal length."""
    part_bytes = length // n_parts
    return tuple(view[at : at + part_bytes] for at in range(start, start + length, part_bytes))


def replicated_extents(chunk: ChunkId, offset: int, parts: Sequence[memoryview]) -> tuple[list[Extent], int]:
    """Return an extent for each part of an append at `offset`, and the checksum of the whole append."""
    extents: list[Extent] = []
    append_crc = 0
    for part in parts:
        crc = crc32c(part)
        append_crc = crc32c(part, append_crc) if extents else crc
        extents.append(Extent(chunk, offset, part.nbytes, part.nbytes, crc))
        offset += part.nbytes
    return extents, append_crc


def encode_stripe(
    chunk: ChunkId, offset: int, parts: Sequence[memoryview], k: int, unit: int, parity: list[bytearray]
) -> tuple[list[Extent], list[Buffer], list[int]]:
    """Fill `parity`, and return the extents, shards and checksums of one part, or of a part per shard."""
    is_in_parts = len(parts) > 1
    shards: list[Buffer] = list(parts) if is_in_parts else data_shards(parts[0], k, unit)
    shards += erasure_code(k, len(parity)).encode(shards, parity)
    crcs = [crc32c(shard) for shard in shards]
    if is_in_parts:
        extents = [Extent(chunk, offset, unit, unit, crcs[shard], shard) for shard in range(k)]
    else:
        extents = [Extent(chunk, offset, parts[0].nbytes, unit, crc32c(parts[0]))]
    return extents, shards, crcs
