"""Encoding of a sorted run as a sequence of blocks followed by an index."""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from operator import itemgetter

from blockstore.codec.files.chunk_set import ChunkSet
from blockstore.codec.files.run_file import (
    HEADER_BYTES,
    PURGED_SEQUENCE,
    SEQUENCE_BYTES,
    RunEntry,
    RunIndex,
    chunks_of,
    decode_version,
    encode_block,
    encode_index,
    pack_u64,
)
from blockstore.ids import ChunkId, VolumeId
from blockstore.volume.lsm.block_cache import BlockCache
from blockstore.volume.lsm.bloom_filter import BloomFilter
from blockstore.volume.lsm.sorted_run import RUN_BLOCK_BYTES

_ENTRY_BYTES = 13
"""Overhead per entry in a block: 8 bytes of MessagePack, its mark and its offset."""

_key = itemgetter(0)
_sequence_bytes = itemgetter(SEQUENCE_BYTES)


class RunBuilder:
    """An incremental run encoder. Entries must be added in key order, and `add` returns finished blocks."""

    def __init__(
        self,
        volume: VolumeId,
        sequence: int,
        n_keys_max: int,
        block_bytes: int = RUN_BLOCK_BYTES,
        cache: BlockCache | None = None,
    ) -> None:
        """Start a run. If `cache` is specified, finished blocks are also inserted into it."""
        self.sequence = sequence
        self.serial = None if cache is None else cache.new_run()
        self._cache = cache
        self.n_keys = 0
        self.size = 0
        self._volume = volume
        self._block_bytes = block_bytes
        self._filter = BloomFilter.for_keys(n_keys_max)
        self._chunks = ChunkSet()
        self._first_keys: list[bytes] = []
        self._ends, self._newest = array("Q"), array("Q")
        self._with_history = bytearray()
        self._open: list[RunEntry] = []
        self._open_bytes = 0

    def add(self, entries: Sequence[RunEntry]) -> bytes:
        """Add sorted entries and return the encoded blocks that they complete."""
        self._filter.add_all(map(_key, entries))
        self.n_keys += len(entries)
        blocks: list[bytes] = []
        n_bytes, first = self._open_bytes, 0
        for index, (key, newest, older) in enumerate(entries, 1):
            n_bytes += len(key) + _ENTRY_BYTES
            if newest is not None:
                n_bytes += len(newest)
            if older:
                n_bytes += sum(map(len, older))
            if n_bytes >= self._block_bytes:
                self._open += entries[first:index]
                blocks.append(self._end_block())
                n_bytes, first = 0, index
        self._open += entries[first:]
        self._open_bytes = n_bytes
        return b"".join(blocks)

    def note_chunks(self, chunks: Iterable[ChunkId]) -> None:
        """Record chunks that the run's versions refer to."""
        self._chunks.update(chunks)

    def note_chunks_of(self, entries: Iterable[RunEntry]) -> None:
        """Record the chunks that the entries' versions refer to."""
        versions: list[bytes] = []
        for _, newest, older in entries:
            if newest is not None:
                versions.append(newest)
            if older:
                versions += older
        self._chunks.update(chunks_of(versions))

    def end(self) -> tuple[Iterator[bytes], RunIndex]:
        """Return the remaining bytes in parts (the last block and the encoded index), and the index."""
        last = self._end_block() if self._open else b""
        index = RunIndex(
            self._first_keys,
            pack_u64(self._ends),
            pack_u64(self._newest),
            bytes(self._with_history),
            self._filter.to_bytes(),
            self._chunks,
        )
        return chain((last,), encode_index(self._volume, self.sequence, index)), index

    def finish(self) -> tuple[bytes, RunIndex]:
        """Return the result of `end` with the parts joined, which suits small runs."""
        rest, index = self.end()
        return b"".join(rest), index

    def _end_block(self) -> bytes:
        """Encode the buffered entries as a block, add it to the index and return it."""
        entries, self._open = self._open, []
        block = encode_block(self._volume, self.sequence, len(self._first_keys), entries)
        if self._cache is not None and self.serial is not None:
            self._cache.put(self.serial, len(self._first_keys), block[HEADER_BYTES:])
        self.size += len(block)
        self._first_keys.append(entries[0][0])
        self._ends.append(self.size)
        newest = [packed for _, packed, _ in entries if packed is not None]
        is_any_gone = len(newest) < len(entries)
        self._newest.append(
            PURGED_SEQUENCE if is_any_gone else decode_version(max(newest, key=_sequence_bytes)).sequence
        )
        self._with_history.append(any(older for _, _, older in entries))
        return block
