"""The key lists of upcoming chunks stay within their memory, and are complete or absent."""

from blockstore.codec.messages import Extent
from blockstore.ids import ChunkId
from blockstore.volume.memory.chunk_keys import ChunkKeyCache, ChunkKeyCollector

A, B, C = (ChunkId(1, 1, number) for number in range(3))
KEYS = [b"%02d" % number for number in range(100)]
BYTES_MAX = 12_000


def collect(*chunks):
    collector = ChunkKeyCollector(chunks, BYTES_MAX)
    for key in KEYS:
        collector.add(key, [Extent(chunk, 0, 1, 1, 0) for chunk in chunks])
    return collector


def test_scan_gives_up_its_last_chunk():
    cache = ChunkKeyCache()
    cache.keep(collect(A, B, C))
    assert cache.take([A, C]) is None
    assert cache.take([A, B]) == KEYS
    assert cache.size == 0


def test_later_scan_evicts_the_least_urgent_chunk():
    cache = ChunkKeyCache()
    cache.keep(collect(A, B))
    cache.keep(collect(C))
    assert cache.size <= BYTES_MAX
    assert [cache.take([chunk]) for chunk in (A, B, C)] == [KEYS, None, KEYS]


def test_copy_to_another_key_discards_the_list():
    cache = ChunkKeyCache()
    cache.keep(collect(A, B))
    cache.on_copied(KEYS[7], [Extent(A, 0, 1, 1, 0)])
    cache.on_copied(b"copy", [Extent(B, 0, 1, 1, 0)])
    assert [cache.take([chunk]) for chunk in (A, B)] == [KEYS, None]
