"""Puts from async iterators and async files, and iteration over readers, under trio and asyncio."""

from __future__ import annotations

import asyncio
import io
import random
import tracemalloc

import pytest
import trio

import blockstore
import blockstore.asyncio
from blockstore import aio
from blockstore.errors import InvalidRequest, PreconditionFailed
from blockstore.ids import KiB, MiB
from blockstore.objects import async_source

PIECE = 256 * KiB
DATA = random.Random(1).randbytes(3 * PIECE + 5)


@pytest.fixture(params=["trio", "asyncio"])
def run(request, tmp_path, monkeypatch):
    """A function that runs a script with a new bucket."""
    monkeypatch.setattr(async_source, "SOURCE_PIECE_BYTES", PIECE)

    async def with_trio(script):
        async with aio.open(tmp_path / "store") as store:
            await script(await store.create_bucket("b"))

    async def with_asyncio(script):
        async with blockstore.asyncio.open(tmp_path / "store") as store:
            await script(await store.create_bucket("b"))
            assert asyncio.all_tasks() == {asyncio.current_task()}

    if request.param == "trio":
        return lambda script: trio.run(with_trio, script)
    return lambda script: asyncio.run(with_asyncio(script))


async def stream(data, chunk_bytes=50_000, at_end=None):
    """Yield `data` from one buffer that is resized for each chunk, with empty chunks in between."""
    buffer = bytearray()
    for start in range(0, len(data), chunk_bytes):
        yield b""
        buffer.clear()
        buffer += data[start : start + chunk_bytes]
        yield buffer
    if at_end is not None:
        await at_end()


class AsyncFile:
    """A file with short reads."""

    def __init__(self, data, at_end=None):
        self._file, self._at_end = io.BytesIO(data), at_end

    async def read(self, size):
        chunk = self._file.read(min(size, 70_000))
        if not chunk and self._at_end is not None:
            await self._at_end()
        return chunk


def test_async_sources_are_stored_completely(run):
    async def script(bucket):
        for size in (0, 1, 128 * KiB, 128 * KiB + 1, PIECE, len(DATA)):
            data = DATA[:size]
            for source in (stream(data), stream(data, len(DATA)), AsyncFile(data)):
                info = await bucket.put("x", source, metadata={"a": "b"})
                assert (info, await bucket.get("x")) == (await bucket.stat("x"), data)
        await bucket.put("copy", await bucket.open("x"), if_absent=True)
        assert await bucket.get("copy") == DATA
        for condition in ({"if_absent": True}, {"if_etag": info.etag}):
            with pytest.raises(PreconditionFailed, match="copy"):
                await bucket.put("copy", stream(DATA[1:]), **condition)

    run(script)


def test_source_that_raises_stores_nothing_and_keeps_its_error(run):
    async def script(bucket):
        await bucket.put("x", b"before")
        for error in (ConnectionError(), PreconditionFailed("The source was replaced.")):

            async def fail(error=error):
                raise error

            for data in (b"1", DATA):
                for source in (stream(data, at_end=fail), AsyncFile(data, fail)):
                    with pytest.raises(type(error)) as raised:
                        await bucket.put("x", source)
                    assert raised.value is error
        assert await bucket.get("x") == b"before"

    run(script)


def test_canceled_put_stores_nothing(run):
    async def script(bucket):
        for data in (b"1", DATA):
            if trio.lowlevel.in_trio_task():
                with trio.CancelScope() as scope:

                    async def cancel_scope(scope=scope):
                        scope.cancel()
                        await trio.sleep_forever()

                    await bucket.put("x", stream(data, at_end=cancel_scope))
            else:

                async def cancel_task():
                    asyncio.current_task().cancel()
                    await asyncio.Event().wait()

                with pytest.raises(asyncio.CancelledError):
                    await asyncio.create_task(bucket.put("x", stream(data, at_end=cancel_task)))
            assert not await bucket.exists("x")

    run(script)


def test_second_put_does_not_store_the_rest_of_a_generator(run):
    async def mixed():
        yield b"first"
        yield "text"
        yield b"rest"

    async def script(bucket):
        source = mixed()
        with pytest.raises(InvalidRequest, match="str"):
            await bucket.put("x", source)
        with pytest.raises(InvalidRequest, match="only once"):
            await bucket.put("x", source)
        assert not await bucket.exists("x")

    run(script)


def test_invalid_sources_are_refused(run):
    class NonBlocking:
        async def read(self, size):
            return None

    async def script(bucket):
        with pytest.raises(InvalidRequest, match="NoneType"):
            await bucket.put("x", NonBlocking())
        with pytest.raises(InvalidRequest, match="Call it"):
            await bucket.put("x", stream)
        reading = AsyncFile(b"1").read(1)
        with pytest.raises(InvalidRequest, match=r"await file\.read"):
            await bucket.put("x", reading)
        reading.close()
        assert not await bucket.exists("x")

    run(script)


def test_blocking_put_refuses_async_sources(tmp_path):
    with blockstore.open(tmp_path / "store") as store:
        bucket = store.create_bucket("b")
        for source in (stream(b"1"), AsyncFile(b"1")):
            with pytest.raises(InvalidRequest, match=r"blockstore\.asyncio"):
                bucket.put("x", source)


async def test_memory_does_not_grow_with_the_source():
    async def zeros():
        for _ in range(1_024):
            yield bytes(64 * KiB)

    pieces, size = async_source.AsyncPieces(zeros()), 0
    tracemalloc.start()
    try:
        before = tracemalloc.get_traced_memory()[0]
        tracemalloc.reset_peak()
        while n_bytes := len(await pieces.next()):
            size += n_bytes
        peak = tracemalloc.get_traced_memory()[1] - before
    finally:
        tracemalloc.stop()
    assert size == 64 * MiB
    assert peak < 16 * MiB


def test_readers_iterate_over_lines_and_chunks(run):
    data = b"a\n\n" + bytes(PIECE) + b"\r\n" + DATA + b"end"

    async def script(bucket):
        for value in (b"", b"\n", b"a\nb", data):
            await bucket.put("x", value)
            assert [line async for line in await bucket.open("x")] == io.BytesIO(value).readlines()
        file = await bucket.open("x")
        file.seek(5)
        assert await file.readline() == bytes(PIECE - 2) + b"\r\n"
        chunks = [chunk async for chunk in file.chunks(PIECE)]
        assert (b"".join(chunks), list(map(len, chunks))) == (DATA + b"end", [PIECE] * 3 + [8])
        with pytest.raises(InvalidRequest):
            await anext(file.chunks(0))

    run(script)
