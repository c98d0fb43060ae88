"""`read_many`: batching of requests, and results that span batches."""

import random

import pytest

from blockstore.client import session
from blockstore.client.reads import batch_read
from blockstore.client.reads.batch_read import (
    LOOKUP_KEY_BYTES_MAX,
    LOOKUP_KEYS_MAX,
    RemoteRead,
    batch_keys,
    batch_reads,
)
from blockstore.codec import messages as m
from blockstore.codec.checksum import crc32c
from blockstore.errors import NotFound
from blockstore.ids import KiB, MiB
from blockstore.objects.checksums import checksum_in_etag
from tests.unit.client.fake_store import some_bytes

IN_VIRTUAL_TIME = True  # read by conftest.py


async def test_batches_are_maximal_within_limits():
    rng = random.Random(1)
    for n_keys in (0, 1, LOOKUP_KEYS_MAX, LOOKUP_KEYS_MAX + 1, 3 * LOOKUP_KEYS_MAX):
        for longest in (1, 300, 1_024):
            keys = [bytes(rng.randint(1, longest)) for _ in range(n_keys)]
            for most in (None, 1, 7, 10_000):
                parts = [keys[start:end] for start, end in batch_keys(keys, most)]
                assert [key for part in parts for key in part] == keys
                limit = min(most or LOOKUP_KEYS_MAX, LOOKUP_KEYS_MAX)
                for index, part in enumerate(parts):
                    n_bytes = sum(map(len, part))
                    assert 0 < len(part) <= limit
                    assert n_bytes <= LOOKUP_KEY_BYTES_MAX
                    if index + 1 < len(parts) and len(part) < limit:
                        assert n_bytes + len(parts[index + 1][0]) > LOOKUP_KEY_BYTES_MAX


async def test_values_are_read_in_bounded_waves(monkeypatch):
    monkeypatch.setattr(batch_read, "READ_MANY_BYTES_MAX", 100)
    entry = m.Entry(b"", 1, b"", 1_000, 0, ())
    sizes = [50, 50, 1, 99, 1, 500, 0, 100, 30]
    remote = [RemoteRead(index, b"", entry, {}, 10, 10 + size, (0, -1)) for index, size in enumerate(sizes)]
    assert [[value.end - value.start for value in wave] for wave in batch_reads(remote)] == [
        [50, 50], [1, 99], [1], [500], [0, 100], [30]
    ]  # fmt: skip
    assert list(batch_reads([])) == []


async def test_many_large_and_small_values_come_in_order(bucket, monkeypatch):
    monkeypatch.setattr(batch_read, "READ_MANY_BYTES_MAX", 500 * KiB)
    monkeypatch.setattr(batch_read, "LOOKUP_KEYS_MAX", 5)
    sizes = [3, 200 * KiB, 0, 300 * KiB, 700 * KiB, 10, 200 * KiB + 1, 128 * KiB, 5]
    for index, size in enumerate(sizes):
        await bucket.put(f"{index}", some_bytes(size + index)[index:])
    snapshot = await bucket.snapshot("s")
    names = [f"{index}" for index in range(len(sizes))]
    expected = [some_bytes(size + index)[index:] for index, size in enumerate(sizes)]
    for reading in (bucket, snapshot):
        for _ in range(2):  # the second pass uses cached locations
            assert await reading.read_many(names + names[::-1]) == expected + expected[::-1]
            requested = [(name, 2, 150 * KiB) for name in names]
            assert await reading.read_many(requested) == [value[2 : 150 * KiB] for value in expected]
    with pytest.raises(NotFound, match="'missing'"):
        await bucket.read_many([*names, "missing", "also missing"])


async def test_a_bucket_that_is_deleted_while_many_are_read_is_named(bucket, fake, monkeypatch):
    await bucket.put("x", some_bytes(MiB))
    answer = fake._fragments

    def delete_first(message, payload):
        fake.fragments.clear()
        fake.volumes.pop("photos", None)
        return answer(message, payload)

    monkeypatch.setattr(fake, "_fragments", delete_first)
    with pytest.raises(NotFound, match="bucket 'photos'"):
        await bucket.read_many(["x"])


async def test_reads_see_overwrites_despite_cached_locations(bucket, fake):
    for number in range(5):
        await bucket.put("x", some_bytes(MiB + number))
        await bucket.put("y", some_bytes(MiB))
        for _ in range(3):
            assert await bucket.get("x") == some_bytes(MiB + number)
            assert await bucket.get("x", start=9, end=99) == some_bytes(MiB + number)[9:99]
            assert await bucket.read_many(["y", "x"]) == [some_bytes(MiB), some_bytes(MiB + number)]


async def test_snapshot_read_ignores_cached_location_of_newest_version(bucket):
    await bucket.put("x", some_bytes(MiB))
    old = await bucket.snapshot("s")
    await bucket.put("x", some_bytes(MiB)[::-1])
    for _ in range(2):
        assert await bucket.get("x") == some_bytes(MiB)[::-1]
        assert await bucket.read_many(["x"]) == [some_bytes(MiB)[::-1]]
        assert await old.get("x") == some_bytes(MiB)
        assert await old.read_many(["x"]) == [some_bytes(MiB)]


@pytest.mark.parametrize("size", [0, 1, 200 * KiB, MiB, 2 * MiB + 3])
async def test_file_checksum_matches_etag(bucket, tmp_path, monkeypatch, size):
    monkeypatch.setattr(session, "TRANSFER_PIECE_BYTES", MiB)
    path = tmp_path / "file"
    path.write_bytes(some_bytes(size))
    info = await bucket.put("x", path)
    with path.open("rb") as file:
        assert f"{crc32c(file.read()):08x}" == checksum_in_etag(info.etag)
    path.write_bytes(some_bytes(size) + b"x")
    with path.open("rb") as file:
        assert f"{crc32c(file.read()):08x}" != checksum_in_etag(info.etag)
        file.seek(-1, 2)
        assert f"{crc32c(file.read()):08x}" == checksum_in_etag((await bucket.put("y", b"x")).etag)
