"""The sample cache on the local disk."""

import pytest

import blockstore
from blockstore.datasets.sample_cache import SampleCache
from blockstore.datasets.sample_names import SampleNames
from blockstore.errors import InvalidRequest, NoAccess
from tests.support.equal_checksums import with_own_crc

NAMES = [f"{number:02}" for number in range(20)]
BLOCK = 4_096


def content(name):
    return name.encode() * (BLOCK // 2)


@pytest.fixture(scope="module")
def snapshot(tmp_path_factory):
    with blockstore.open(tmp_path_factory.mktemp("copies") / "store") as store:
        bucket = store.create_bucket("samples")
        with bucket.batch() as batch:
            for name in NAMES:
                batch.put(name, content(name))
        bucket.put("large", b"large" * 300_000)
        yield bucket.snapshot("v1")


class Reader:
    def __init__(self, snapshot):
        self.snapshot = snapshot
        self.asked = []

    def __call__(self, names):
        self.asked += names
        return self.snapshot.read_many(names)


def keep(snapshot, directory, bytes_max=100 * BLOCK, prefix=""):
    reader = Reader(snapshot)
    return reader, SampleCache(
        directory, "one", SampleNames(snapshot.cached()._known, prefix), bytes_max, reader
    )


def sizes(directory):
    return sum(path.stat().st_size for path in directory.rglob("*") if path.is_file())


def test_only_first_epoch_reads_from_store(snapshot, tmp_path):
    requested = [*NAMES[5:], "large", *NAMES[:5]]
    _, read = keep(snapshot, tmp_path, 1_000 * BLOCK)
    first = read(requested)
    reader, read = keep(snapshot, tmp_path, 1_000 * BLOCK)  # another run
    assert (
        read(requested) == first == [*map(content, NAMES[5:]), b"large" * 300_000, *map(content, NAMES[:5])]
    )
    assert reader.asked == []


def test_the_bound_holds_and_the_rest_is_read_from_the_store(snapshot, tmp_path):
    reader, read = keep(snapshot, tmp_path, 7 * BLOCK + 1)
    for _ in range(2):
        assert read(NAMES) == [content(name) for name in NAMES]
    assert len(reader.asked) == 20 + 13
    assert sizes(tmp_path) == 7 * BLOCK
    keep(snapshot, tmp_path, 2 * BLOCK)
    assert sizes(tmp_path) == 2 * BLOCK


def test_damaged_copy_is_fetched_again(snapshot, tmp_path):
    _, read = keep(snapshot, tmp_path)
    read(NAMES)
    first_copy, other, *_ = (path for path in tmp_path.rglob("*") if path.is_file())
    first_copy.write_bytes(bytes(BLOCK))
    other.write_bytes(b"")
    reader, read = keep(snapshot, tmp_path)
    for _ in range(2):
        assert read(NAMES) == [content(name) for name in NAMES]
    assert len(reader.asked) == 2


def test_cache_write_failure_does_not_stop_reads(snapshot, tmp_path, caplog):
    _, read = keep(snapshot, tmp_path / "gone")
    (folder,) = (tmp_path / "gone").iterdir()
    folder.rmdir()
    assert read(NAMES) == [content(name) for name in NAMES]
    assert "sample cache" in caplog.text
    caplog.clear()
    (tmp_path / "file").touch()
    with pytest.raises((InvalidRequest, NoAccess)):
        keep(snapshot, tmp_path / "file")


def test_a_repeated_etag_does_not_select_the_old_copy(tmp_path):
    """A store that is restored from a disk image reuses sequences, and different values can share a CRC."""
    for name, data in (("first", with_own_crc(b"old")), ("second", with_own_crc(b"new"))):
        with blockstore.open(tmp_path / name) as store:
            bucket = store.create_bucket("samples")
            bucket.put("x", data)
            assert keep(bucket.snapshot("v1"), tmp_path / "cache")[1](["x"]) == [data]


def test_samples_after_one_that_does_not_fit_are_cached(tmp_path):
    blocks = {"a": 1, "b": 9, "c": 0, "d": 2, "e": 0, "f": 2, "g": 1, "h": 1}
    with blockstore.open(tmp_path / "store") as store:
        bucket = store.create_bucket("samples")
        with bucket.batch() as batch:
            for name, n_blocks in blocks.items():
                batch.put(name, bytes(n_blocks * BLOCK))
        snapshot = bucket.snapshot("v1")
        for _ in range(2):  # The second run keeps the files of the first.
            reader, read = keep(snapshot, tmp_path / "cache", 4 * BLOCK)
            assert read(list(blocks)) == [bytes(n_blocks * BLOCK) for n_blocks in blocks.values()]
    assert reader.asked == ["b", "c", "e", "f", "h"]
    assert sizes(tmp_path / "cache") == 4 * BLOCK
