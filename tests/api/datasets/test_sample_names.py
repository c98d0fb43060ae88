"""The lazy sequence of sample names, and the temporary file that holds a large index."""

from __future__ import annotations

import copy
import gc
import multiprocessing
import os
import pickle
import tempfile
import tracemalloc
from collections.abc import Iterator
from pathlib import Path

import pytest

import blockstore
from blockstore.client.reads import snapshot_index
from blockstore.client.reads.snapshot_index import SnapshotIndex
from blockstore.codec.messages import ListKeys
from blockstore.datasets.sample_names import SampleNames
from blockstore.errors import Corrupt

MARKERS = ["a/", "a/0/", "a/00/", "b/", *(f"b/{number:04}/" for number in range(0, 3_000, 97)), "é/"]
NAMES = sorted([*MARKERS, "a", "a0", "b/full/", "b/empty", *(f"b/{number:04}" for number in range(3_000))])


@pytest.fixture(scope="module")
def snapshot(tmp_path_factory: pytest.TempPathFactory) -> Iterator[blockstore.Snapshot]:
    with blockstore.open(tmp_path_factory.mktemp("names") / "store") as store:
        bucket = store.create_bucket("samples")
        for first in range(0, len(NAMES), 1_000):
            with bucket.batch() as batch:
                for name in NAMES[first : first + 1_000]:
                    batch.put(name, b"" if name in MARKERS or name == "b/empty" else b"x")
        yield bucket.snapshot("v1")


@pytest.fixture(scope="module")
def index(snapshot: blockstore.Snapshot) -> SnapshotIndex:
    return snapshot.cached()._known


@pytest.fixture
def spilling(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(snapshot_index, "SPILL_BYTES", 10_000)
    monkeypatch.setattr(snapshot_index, "INDEX_BYTES_MAX", 100_000)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))


@pytest.mark.parametrize("skip_markers", [False, True])
@pytest.mark.parametrize("prefix", ["", "a", "a/", "b/", "b/1", "b/2999", "0", "c", "é", "🐍"])
def test_names_equal_the_listing(index: SnapshotIndex, prefix: str, skip_markers: bool) -> None:
    names = SampleNames(index, prefix, skip_markers=skip_markers)
    expected = [name for name in NAMES if name.startswith(prefix) and not (skip_markers and name in MARKERS)]
    assert list(names) == names[:] == [info.name for info in names.objects()] == expected
    assert names.count_markers() == len(set(expected) & set(MARKERS))
    for name in ("a/", "a0", "b/1500", "b/15", "é/"):
        assert (name in names) == (name in expected)
    for number in (len(expected), -len(expected) - 1):
        with pytest.raises(IndexError):
            names[number]


def test_names_behave_like_a_list(index: SnapshotIndex) -> None:
    names = SampleNames(index, "")
    assert names == NAMES
    assert names not in (NAMES[:-1], NAMES[::-1])
    assert (names[-1], names[50:5:-7], names.index("b/1500")) == (
        NAMES[-1],
        NAMES[50:5:-7],
        NAMES.index("b/1500"),
    )
    with pytest.raises(ValueError, match="b/1500"):
        names.index("b/1500", 0, 10)


def test_names_hold_no_object_per_sample(index: SnapshotIndex) -> None:
    fresh = SnapshotIndex(bytes(index.image))
    tracemalloc.start()
    try:
        names = SampleNames(fresh, "", skip_markers=True)
        assert sum(1 for _ in names) == len(NAMES) - len(MARKERS)
        held = tracemalloc.take_snapshot().filter_traces(
            [tracemalloc.Filter(True, "*/sample_names.py"), tracemalloc.Filter(True, "*/snapshot_index.py")]
        )
    finally:
        tracemalloc.stop()
    assert len(held.traces) < len(NAMES) // 10


@pytest.mark.parametrize("damage", ["count", "name"])
def test_a_damaged_index_never_yields_a_wrong_name(index: SnapshotIndex, damage: str) -> None:
    image = bytearray(index.image)
    image[40 if damage == "count" else image.index(b"b/1500")] ^= 1
    with pytest.raises(Corrupt):  # A wrong count in the first block would shift all later names.
        SnapshotIndex(bytes(image)).positions.key_at(NAMES.index("b/1500"))


def files_open_in(directory: Path) -> list[str]:
    links = (os.path.realpath(f"/proc/self/fd/{fd}") for fd in os.listdir("/proc/self/fd"))
    return [link for link in links if link.startswith(str(directory))]


def check_shared_file(names: SampleNames, directory: Path) -> None:
    assert names == NAMES
    assert files_open_in(directory)


@pytest.mark.usefixtures("spilling")
def test_a_large_index_is_shared_through_a_temporary_file(
    snapshot: blockstore.Snapshot, tmp_path: Path
) -> None:
    index = snapshot._with_map("", None)._known
    names = SampleNames(index, "")
    assert len(index.image) > snapshot_index.INDEX_BYTES_MAX
    assert not list(tmp_path.iterdir())
    child = multiprocessing.get_context("spawn").Process(target=check_shared_file, args=(names, tmp_path))
    child.start()
    child.join()
    assert child.exitcode == 0
    assert copy.deepcopy(index) is index
    assert pickle.loads(pickle.dumps(names)) == NAMES


@pytest.mark.usefixtures("spilling")
def test_samples_list_more_names_than_fit_in_memory(snapshot: blockstore.Snapshot) -> None:
    assert sorted(name for batch in snapshot.samples(batch=1_000, prefetch=0) for name, _ in batch) == NAMES


def test_the_temporary_file_is_closed_with_its_index(
    spilling: None, index: SnapshotIndex, tmp_path: Path
) -> None:
    builder = snapshot_index.SnapshotIndexBuilder("c", index.tail.volume, 1, b"", None, may_spill=True)
    builder.add(index.page(ListKeys(b"", b"", b"", 1_000, 0)))
    spilled = builder.finish()
    assert files_open_in(tmp_path)
    del spilled
    gc.collect()
    assert not files_open_in(tmp_path)


@pytest.mark.usefixtures("spilling")
def test_an_index_stays_in_memory_without_a_temporary_directory(
    snapshot: blockstore.Snapshot, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
    assert len(snapshot.samples(prefix="b/1", batch=1)) == sum(name.startswith("b/1") for name in NAMES)
