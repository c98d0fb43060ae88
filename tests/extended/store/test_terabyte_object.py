"""A 1 TiB object of synthetic extents is written, read, copied and deleted in bounded steps and memory."""

from __future__ import annotations

import tracemalloc
from collections.abc import Awaitable, Callable

import pytest
import trio

from blockstore.codec.messages import ANY, Delete, KeyWrite, ListKeys, Put
from blockstore.ids import GiB, MiB, TiB
from blockstore.models.bucket import encode_meta
from blockstore.models.multipart import parse_id
from blockstore.objects import copying
from blockstore.objects.multipart import MultipartUploads
from blockstore.volume.chunks.table import ChunkTable
from tests.support.synthetic_volume import EXTENT_BYTES, VOLUME, SyntheticSession, bytes_at

META = encode_meta({}, 1.0)
Writer = Callable[[SyntheticSession, int], Awaitable[None]]


async def put_stream(session: SyntheticSession, size: int) -> None:
    collector = session.new_collector(None)
    for _ in range(size // (4 * EXTENT_BYTES)):
        await collector.add(session.allocate(4))
    await collector.finish()
    await collector.commit(KeyWrite(b"large", META, size, 0, ANY))


def upload_in_parts(part_bytes: int) -> Writer:
    async def upload(session: SyntheticSession, size: int) -> None:
        uploads = MultipartUploads(session, trio.current_time)
        begun = await uploads.begin("large", {})
        keys, _ = parse_id(VOLUME, begun.id)
        for number, start in enumerate(range(0, size, part_bytes), 1):
            n_bytes = min(part_bytes, size - start)
            extents = session.allocate(n_bytes // EXTENT_BYTES)
            await session.request(Put(keys.part(number), META, n_bytes, 0, extents), None)
        await uploads.complete(begun, await uploads.parts(begun.id), lambda _: {})

    return upload


WRITERS = {
    "stream": put_stream,
    "small parts": upload_in_parts(108 * MiB),
    "large parts": upload_in_parts(5 * GiB),
}


async def write_read_copy_and_delete(write: Writer, size: int) -> None:
    session = SyntheticSession()
    await write(session, size)
    assert (session.collect(), session.live_bytes) == (0, size)
    n_calls = session.n_calls
    await copying.copy_keys(session, [(b"large", b"copy")], None)
    assert session.n_calls == n_calls + 1
    await session.request(Delete(b"large"), None)
    assert (session.collect(), session.live_bytes) == (0, size)
    assert (await session.fetch_entry(b"copy", 0, None)).size == size
    for middle in (50, 1_000 * EXTENT_BYTES, 5 * GiB, size // 2 + 12_345, size):
        n_calls = session.n_calls
        _, data = await session.fetch(b"copy", 0, middle - 50, middle + 50, None)
        assert data == bytes_at(middle - 50, min(size, middle + 50))
        assert session.n_calls - n_calls <= 4
    await session.request(Delete(b"copy"), None)
    session.collect()
    assert (session.live_bytes, (await session.fetch_page(ListKeys(b"\0"), None)).entries) == (0, ())


def check_bounds(write: Writer, size: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run the object's life cycle, and check the peak memory and the extents that any one record handles."""
    n_handled: list[int] = []
    apply, add_live, free = SyntheticSession.apply, ChunkTable.add_live, ChunkTable.free

    def counting(method):
        def count(table, extents):
            n_handled[-1] += len(extents)
            method(table, extents)

        return count

    monkeypatch.setattr(SyntheticSession, "apply", lambda *args: (n_handled.append(0), apply(*args))[1])
    monkeypatch.setattr(ChunkTable, "add_live", counting(add_live))
    monkeypatch.setattr(ChunkTable, "free", counting(free))
    tracemalloc.start()
    try:
        trio.run(write_read_copy_and_delete, write, size)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert max(n_handled) <= 3_000
    # The owner's index and chunk table, which this harness never writes to disk, account for the second term.
    assert peak_bytes < 12 * MiB + 40 * MiB * size // TiB


@pytest.mark.parametrize("kind", WRITERS)
def test_object_beyond_one_version(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    check_bounds(WRITERS[kind], 100 * GiB, monkeypatch)
