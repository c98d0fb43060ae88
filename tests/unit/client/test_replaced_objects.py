"""Readers see a single version of an object that is replaced during the read."""

import pytest

from blockstore.client import session
from blockstore.codec.checksum import crc32c
from blockstore.errors import NotFound, PreconditionFailed
from blockstore.ids import KiB, MiB
from blockstore.objects import object_reader
from tests.unit.client.fake_store import Version, some_bytes

IN_VIRTUAL_TIME = True  # read by conftest.py
OLD = some_bytes(MiB)
SIZES = (0, 10, MiB - 1, MiB, MiB + 1)
PIECE = 256 * KiB


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch):
    """Make one MiB take several requests."""
    monkeypatch.setattr(session, "TRANSFER_PIECE_BYTES", PIECE)
    monkeypatch.setattr(object_reader, "READ_BYTES_MAX", PIECE)
    monkeypatch.setattr(object_reader, "READ_AHEAD_BYTES_MAX", PIECE)


@pytest.fixture
def replace_after(fake, bucket, monkeypatch):
    """Return a function that schedules x to be replaced, and its old data dropped, after `n_reads` reads."""

    def prepare(n_reads, new):
        answer, left = fake._fragments, [n_reads]

        def meddle(message, payload):
            if hasattr(message, "ranges"):
                left[0] -= 1
                if left[0] == -1:
                    volume = fake.volumes[bucket.name]
                    chunks = {extent.chunk for extent in volume.keys[b"x"][-1].extents}
                    for fragment in [fragment for fragment in fake.fragments if fragment[1] in chunks]:
                        del fake.fragments[fragment]
                    volume.sequence += 1
                    volume.keys[b"x"].append(version_of(new, volume.sequence, volume.keys[b"x"][-1].meta))
            return answer(message, payload)

        monkeypatch.setattr(fake, "_fragments", meddle)

    return prepare


def version_of(value, sequence, meta):
    if value is None:
        return Version(sequence, None)
    return Version(sequence, meta, len(value), crc32c(value), value)


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("n_reads", [0, 2])
async def test_get_gives_all_of_the_new_version(bucket, replace_after, size, n_reads):
    await bucket.put("x", OLD)
    new = some_bytes(size)[::-1]
    replace_after(n_reads, new)
    assert await bucket.get("x") == new


@pytest.mark.parametrize("size", SIZES)
async def test_a_range_is_of_the_new_version(bucket, replace_after, size):
    await bucket.put("x", OLD)
    new = some_bytes(size)[::-1]
    replace_after(1, new)
    assert await bucket.get("x", start=5, end=3 * PIECE) == new[5 : 3 * PIECE]


@pytest.mark.parametrize("size", SIZES)
async def test_read_many_gives_all_of_the_new_version(bucket, replace_after, size):
    await bucket.put("x", OLD)
    new = some_bytes(size)[::-1]
    replace_after(0, new)
    assert await bucket.read_many(["x", ("x", 3, 9)]) == [new, new[3:9]]


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("is_text", [False, True])
async def test_open_file_raises_precondition_failed(bucket, replace_after, size, is_text):
    await bucket.put("x", OLD)
    file = await (bucket.open("x", "r", encoding="latin-1", newline="") if is_text else bucket.open("x"))
    first = await file.read(100)
    assert (first.encode("latin-1") if is_text else first) == OLD[:100]
    replace_after(0, some_bytes(size)[::-1])
    with pytest.raises(PreconditionFailed, match=r"object 'x' in bucket 'photos'.* replaced"):
        await file.read()


@pytest.mark.parametrize("read", [lambda bucket: bucket.get("x"), lambda bucket: bucket.read_many(["x"])])
async def test_concurrently_deleted_object_raises_not_found(bucket, replace_after, read):
    await bucket.put("x", OLD)
    replace_after(0, None)
    with pytest.raises(NotFound, match="object 'x' in bucket 'photos'"):
        await read(bucket)
