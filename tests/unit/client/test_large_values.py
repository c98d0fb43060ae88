"""Values are stored intact for every source type and piece boundary."""

import array
import io
import mmap
import os

import pytest

from blockstore.client import session
from blockstore.client.reads import snapshot_reader
from blockstore.config import INLINE_BYTES_MAX
from blockstore.errors import BlockStoreError
from blockstore.ids import KiB, MiB
from blockstore.objects import object_reader
from tests.unit.client.fake_store import some_bytes

IN_VIRTUAL_TIME = True  # read by conftest.py
PIECE = 256 * KiB
SIZES = (0, 8, INLINE_BYTES_MAX, INLINE_BYTES_MAX + 8, PIECE - 8, PIECE, PIECE + 8, 2 * PIECE, 9 * PIECE + 8)


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch):
    for module in (session, snapshot_reader):
        monkeypatch.setattr(module, "TRANSFER_PIECE_BYTES", PIECE)
    monkeypatch.setattr(object_reader, "READ_BYTES_MAX", PIECE)


def mapped(data, path):
    path.write_bytes(data or b"\0")
    with path.open("rb") as file:
        return memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ))[: len(data)]


def as_path(data, path):
    path.write_bytes(data)
    return path


class ShortReadStream(io.RawIOBase):
    """A stream that returns short reads, like a socket."""

    def __init__(self, data):
        self._data = io.BytesIO(data)

    def readable(self):
        return True

    def read(self, size=-1):
        return self._data.read(min(size, 100_000) if size >= 0 else size)


KINDS = {
    "bytes": lambda data, path: data,
    "bytearray": lambda data, path: bytearray(data),
    "part of a view": lambda data, path: memoryview(b"xx" + data + b"x")[2:-1],
    "whole numbers": lambda data, path: array.array("Q", data),
    "fractions": lambda data, path: array.array("d", data),
    "characters": lambda data, path: memoryview(data).cast("c"),
    "signed bytes": lambda data, path: array.array("b", data),
    "table": lambda data, path: memoryview(data).cast("B", (len(data) // 8, 8)) if data else data,
    "table of numbers": lambda data, path: (
        memoryview(data).cast("B").cast("I", (len(data) // 8, 2)) if data else data
    ),
    "mapped file": mapped,
    "path": as_path,
    "open file": lambda data, path: as_path(data, path).open("rb"),
    "file in memory": lambda data, path: io.BytesIO(data),
    "stream": lambda data, path: ShortReadStream(data),
}


@pytest.mark.parametrize("kind", KINDS)
async def test_value_round_trips_from_every_source_type(bucket, tmp_path, kind):
    for size in SIZES:
        data = some_bytes(size)
        source = KINDS[kind](data, tmp_path / f"{size}")
        info = await bucket.put("x", source)
        assert info.size == size
        assert await bucket.stat("x") == info
        assert await bucket.get("x") == data
        assert await bucket.read_many(["x"]) == [data]
        if hasattr(source, "close"):
            source.close()


@pytest.mark.parametrize("size", SIZES[3:])
async def test_ranges_begin_and_end_anywhere(bucket, size):
    data = some_bytes(size)
    await bucket.put("x", data)
    offsets = sorted({0, 1, PIECE - 1, PIECE, PIECE + 1, 2 * PIECE, size - 1, size, size + 1})
    for start in offsets:
        for end in (*(offset for offset in offsets if offset >= start), None):
            assert await bucket.get("x", start=start, end=end) == data[start:end]
    ranges = [("x", start, None) for start in offsets]
    assert await bucket.read_many(ranges) == [data[start:] for start in offsets]


@pytest.mark.parametrize("size", [3 * PIECE, 3 * PIECE + 8])
async def test_a_file_is_read_to_its_end_in_any_steps(bucket, size):
    data = some_bytes(size)
    await bucket.put("x", data)
    for step in (PIECE // 2 + 1, PIECE, PIECE + 1, 2 * PIECE, size, -1):
        async with await bucket.open("x") as file:
            parts = []
            while part := await file.read(step):
                parts.append(part)
            assert b"".join(parts) == data
            assert file.tell() == size
            assert await file.read() == b""


@pytest.mark.parametrize("n_reads", [0, 1, 2, 3])
async def test_failing_source_leaves_previous_object(bucket, n_reads):
    """The source can fail at any piece, and the next put succeeds."""

    class Failing(io.BytesIO):
        left = n_reads

        def read(self, size=-1):
            self.left -= 1
            if self.left < 0:
                raise OSError(5, "Input/output error")
            return super().read(size)

    await bucket.put("x", b"former")
    with pytest.raises(OSError, match="Input/output"):
        await bucket.put("x", Failing(some_bytes(MiB)))
    assert await bucket.get("x") == b"former"
    await bucket.put("x", some_bytes(MiB))
    assert await bucket.get("x") == some_bytes(MiB)


async def test_damage_anywhere_in_a_value_is_noticed(bucket, fake):
    """Flip one bit in the first, a middle and the last piece."""
    data = some_bytes(3 * PIECE + 8)
    await bucket.put("x", data)
    for at in (0, PIECE + 5, len(data) - 1):
        for fragment in fake.fragments.values():
            fragment[at] ^= 1
        for read in (bucket.get("x", timeout=1.0), bucket.read_many(["x"], timeout=1.0)):
            with pytest.raises(BlockStoreError):
                await read
        for fragment in fake.fragments.values():
            fragment[at] ^= 1
    assert await bucket.get("x") == data


async def test_put_leaves_file_open_at_its_end(bucket, tmp_path):
    path = as_path(some_bytes(PIECE + 8), tmp_path / "file")
    n_open = len(os.listdir("/proc/self/fd"))
    with path.open("rb") as file:
        await bucket.put("x", file)
        assert not file.closed
        assert file.read() == b""
    await bucket.put("x", path)
    assert len(os.listdir("/proc/self/fd")) <= n_open, "a path is closed again"
