"""What an append writes."""

from __future__ import annotations

import random

import pytest

from blockstore.codec.checksum import crc32c
from blockstore.codec.files.fragment_file import DATA_START, FragmentHeader, SlotState
from blockstore.codec.messages import FragmentSpec
from blockstore.config import PIECE_BYTES
from blockstore.errors import Corrupt, DiskFailed, InvalidRequest, OffsetMismatch
from blockstore.ids import ChunkId, DiskId, MiB, VolumeId
from blockstore.node.disk.allocation import FragmentAllocation
from blockstore.node.disk.fragment import PREPARED_APPEND_BYTES_MAX, PREPARED_BYTES, Fragment

CHUNK = ChunkId(VolumeId(1), 1, 1)
CAPACITY = 1 * MiB + 100


def new_fragment(tenancy: int) -> Fragment:
    free = FragmentHeader(SlotState.FREE, 1, DiskId(1), 5, tenancy, 2 * MiB)
    return Fragment.create(CHUNK, FragmentSpec(0, 1, 2, CAPACITY), free, key=None)


def append(fragment: Fragment, n_bytes: int) -> tuple[int, int, bytes]:
    """Append, and return the start, end and content of the data write."""
    data = b"x" * n_bytes
    pending = fragment.append(fragment.length, memoryview(data), crc32c(data))
    assert pending is not None
    (write,) = [candidate for candidate in pending.writes if candidate.offset >= DATA_START]
    content = b"".join(write.buffers)
    start = write.offset - DATA_START
    assert start == pending.offset
    return start, start + len(content), content


def test_data_is_written_before_its_record() -> None:
    """A killed process may have got no further than the first."""
    fragment = new_fragment(0)
    fragment.allocation = FragmentAllocation(data=CAPACITY)
    pending = fragment.append(0, memoryview(b"x"), crc32c(b"x"))
    assert pending is not None
    header, data, record = (write.offset for write in pending.writes)
    assert header < record < DATA_START <= data


def test_small_appends_write_zeros_ahead() -> None:
    fragment = new_fragment(0)
    fragment.allocation = FragmentAllocation(data=CAPACITY)
    image = bytearray(CAPACITY)
    n_ahead = 0
    while fragment.length + 4_300 <= CAPACITY:
        start, end, content = append(fragment, 4_300)
        image[start:end] = content
        n_ahead += end > fragment.length
        assert end in (fragment.length, min(-(-fragment.length // PREPARED_BYTES) * PREPARED_BYTES, CAPACITY))
        assert image == b"x" * fragment.length + bytes(CAPACITY - fragment.length)
    assert n_ahead == CAPACITY // PREPARED_BYTES


@pytest.mark.parametrize(
    ("tenancy", "n_bytes"), [(1, PREPARED_APPEND_BYTES_MAX + 1), (0, PREPARED_APPEND_BYTES_MAX + 1)]
)
def test_large_appends_write_nothing_ahead(tenancy: int, n_bytes: int) -> None:
    fragment = new_fragment(tenancy)
    fragment.allocation = FragmentAllocation(data=CAPACITY)
    for _ in range(5):
        _, end, _ = append(fragment, n_bytes)
        assert end == fragment.length


def durable(*sizes: int) -> tuple[Fragment, bytes]:
    """Return a fragment with durable appends of these sizes, and its content."""
    fragment, content = new_fragment(0), b""
    fragment.allocation = FragmentAllocation(data=CAPACITY)
    for size in sizes:
        data = random.Random(size).randbytes(size)
        pending = fragment.append(len(content), memoryview(data), crc32c(data))
        assert pending is not None
        fragment.on_durable(pending)
        content += data
    return fragment, content


def test_range_is_verified_in_complete_pieces() -> None:
    fragment, content = durable(10, 40_000, 1, 16_384, 300)
    rng, end = random.Random(1), len(content)
    ranges = [(0, end), (0, 1), (end - 1, 1), (9, 2), (10, 40_000)]
    ranges += [(start := rng.randrange(end), rng.randint(1, end - start)) for _ in range(200)]
    for offset, length in ranges:
        span = fragment.find(offset, length)
        assert span.start <= offset < offset + length <= span.end
        assert span.end - span.start < length + 2 * PIECE_BYTES
        data = bytearray(content[span.start : span.end])
        fragment.verify(span, memoryview(data))
        data[rng.randrange(len(data))] ^= 1
        with pytest.raises(Corrupt):
            fragment.verify(span, memoryview(data))


def test_range_outside_durable_data_is_refused() -> None:
    fragment, content = durable(100)
    for offset, length in ((-1, 5), (0, 0), (5, -1)):
        with pytest.raises(InvalidRequest):
            fragment.find(offset, length)
    fragment.append(100, memoryview(b"more"), crc32c(b"more"))
    for offset, length in ((0, len(content) + 1), (len(content), 1)):
        with pytest.raises(OffsetMismatch):
            fragment.find(offset, length)


def test_only_ranges_whose_records_are_lost_are_damaged() -> None:
    fragment, _ = durable(100, 100, 100)
    assert fragment.index is not None
    fragment.index.bad.append((100, 200))
    assert fragment.find(0, 100).end == 100
    assert fragment.find(200, 100).start == 200
    for offset, length in ((99, 2), (150, 10), (199, 2), (0, 300)):
        with pytest.raises(Corrupt):
            fragment.find(offset, length)


def test_repeated_append_must_be_identical() -> None:
    fragment, content = durable(100, 50_000, 30)
    for start, end in ((0, 100), (100, 50_100), (50_100, 50_130)):
        data = content[start:end]
        assert fragment.append(start, memoryview(data), crc32c(data)) is None
        other = bytes([data[0] ^ 1]) + data[1:]
        for offset, wrong in ((start, other), (start + 1, data[1:]), (start, data[:-1])):
            with pytest.raises(OffsetMismatch):
                fragment.append(offset, memoryview(wrong), crc32c(wrong))
    in_flight = fragment.append(50_130, memoryview(b"new"), crc32c(b"new"))
    assert fragment.append(50_130, memoryview(b"new"), crc32c(b"new")) is in_flight
    with pytest.raises(OffsetMismatch):
        fragment.append(50_130, memoryview(b"old"), crc32c(b"old"))
    with pytest.raises(OffsetMismatch):
        fragment.append(50_140, memoryview(b"gap"), crc32c(b"gap"))


def test_empty_append_waits_for_earlier_appends() -> None:
    fragment, content = durable(100)
    assert fragment.append(100, memoryview(b""), 0) is None
    in_flight = fragment.append(100, memoryview(b"new"), crc32c(b"new"))
    assert fragment.append(103, memoryview(b""), 0) is in_flight
    with pytest.raises(OffsetMismatch):
        fragment.append(len(content), memoryview(b""), 0)


def test_failed_write_reverts_to_durable_length() -> None:
    fragment, _ = durable(100)
    in_flight = [fragment.append(100 + at, memoryview(b"x"), crc32c(b"x")) for at in range(3)]
    error = DiskFailed("sim", "EIO")
    assert fragment.on_failed(error) == in_flight
    assert (fragment.length, fragment.durable, fragment.is_busy) == (100, 100, False)
    with pytest.raises(DiskFailed):
        fragment.append(100, memoryview(b"x"), crc32c(b"x"))
    assert fragment.find(0, 100)
