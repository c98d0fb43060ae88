"""`put` and `get` batch small files, and otherwise behave as if they transferred one file at a time."""

from __future__ import annotations

import gzip
import os

import pytest
from fsspec.callbacks import Callback

from blockstore.gateway.fsspec import transfers
from blockstore.gateway.fsspec.bucket_files import BucketFiles
from blockstore.gateway.fsspec.tree_files import TreeFiles
from blockstore.ids import KiB

SIZES = {"a": 0, "b": 128 * KiB, "c": 128 * KiB + 1, "d/e": 5, "d/f": 512 * KiB, "g": 512 * KiB + 2, "h": 1}
FILES = {name: os.urandom(size) for name, size in SIZES.items()}
SMALL = {f"{n // 4}/{n}": b"%02d" % n for n in range(12)}


def write_local(root, files):
    for name, data in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_bytes(data)
    return str(root)


def read_local(root):
    return {str(path.relative_to(root)): path.read_bytes() for path in root.rglob("*") if path.is_file()}


def record_calls(monkeypatch, method):
    """Return a list that receives the argument of every call to that method of a volume."""
    calls = []
    for kind in (BucketFiles, TreeFiles):

        def record(self, argument, original=getattr(kind, method)):  # noqa: B008
            calls.append(argument)
            return original(self, argument)

        monkeypatch.setattr(kind, method, record)
    return calls


class Recorder(Callback):
    """Records the progress of each file, and checks that its target exists once it is complete."""

    def __init__(self, exists):
        super().__init__()
        self.children, self.exists = {}, exists

    def branched(self, source, target, **options):
        def check(size, value):
            assert not value or value < size or self.exists(target)

        self.children[source] = Callback(hooks={"check": check})
        return self.children[source]

    def progress(self, root):
        children = {path[len(root) + 1 :]: child for path, child in self.children.items()}
        return {name: (child.size, child.value) for name, child in children.items() if child.size is not None}


def test_files_of_all_sizes_arrive_and_are_reported(fs, folder, tmp_path):
    expected = {name: (size, size) for name, size in SIZES.items()}
    source, callback = write_local(tmp_path / "in", FILES), Recorder(fs.isfile)
    fs.put(source, folder, recursive=True, callback=callback)
    assert (callback.size, callback.value, callback.progress(source)) == (9, 9, expected)
    callback = Recorder(os.path.isfile)
    fs.get(folder, str(tmp_path / "out"), recursive=True, callback=callback)
    assert (callback.size, callback.value, callback.progress(folder)) == (9, 9, expected)
    fs.get([f"{folder}/{name}" for name in FILES], [tmp_path / "list" / name for name in FILES])
    assert read_local(tmp_path / "out") == read_local(tmp_path / "list") == FILES


@pytest.mark.parametrize(("limit_bytes", "batches"), [(KiB, [12]), (10, [5, 5, 2])])
def test_small_files_share_batches_of_bounded_size(fs, folder, tmp_path, monkeypatch, limit_bytes, batches):
    monkeypatch.setattr(transfers, "UPLOAD_BYTES_MAX", limit_bytes)
    monkeypatch.setattr(transfers, "DOWNLOAD_BYTES_MAX", limit_bytes)
    puts, reads, opens = (record_calls(monkeypatch, method) for method in ("put", "read_many", "open"))
    fs.put(write_local(tmp_path / "in", SMALL), folder, recursive=True)
    fs.get(folder, str(tmp_path / "out"), recursive=True)
    assert (list(map(len, puts)), list(map(len, reads)), opens) == (batches, batches, [])
    assert read_local(tmp_path / "out") == SMALL


def test_a_missing_source_stops_the_transfer_after_the_earlier_files(fs, folder, tmp_path):
    source = write_local(tmp_path / "in", {"a": b"1", "c": b"3"})
    remote = [f"{folder}/{name}" for name in "abc"]
    with pytest.raises(FileNotFoundError):
        fs.put([f"{source}/{name}" for name in "abc"], remote)
    assert fs.find(folder) == remote[:1]
    fs.pipe(remote[2], b"3")
    with pytest.raises(FileNotFoundError):
        fs.get(remote, f"{tmp_path}/out/")
    assert read_local(tmp_path / "out") == {"a": b"1"}


def test_put_keeps_its_mode_and_metadata(fs, store, tmp_path):
    bucket, source = store.create_bucket("options"), write_local(tmp_path, FILES)
    fs.put(f"{source}/", "options/x", recursive=True, metadata={"k": "v"}, mode="create")
    assert [item.metadata for item in bucket.list()] == [{"k": "v"}] * len(FILES)
    with pytest.raises(FileExistsError):
        fs.put([f"{source}/h"], ["options/x/a"], mode="create")
    assert bucket.get("x/a") == b""


def test_put_waits_for_the_transaction(fs, folder, tmp_path):
    with fs.transaction:
        fs.put(write_local(tmp_path, SMALL), folder, recursive=True)
        assert fs.find(folder) == []
    assert len(fs.find(folder)) == len(SMALL)


def test_a_repeated_pair_is_stored(fs, folder, tmp_path):
    fs.put([f"{write_local(tmp_path, {'a': b'1'})}/a"] * 2, [f"{folder}/a"] * 2)
    assert fs.cat(f"{folder}/a") == b"1"


def test_get_decompresses(fs, folder, tmp_path):
    files = {f"{folder}/{name}": gzip.compress(name.encode()) for name in "ab"}
    fs.pipe(files)
    fs.get(list(files), f"{tmp_path}/", compression="gzip")
    assert read_local(tmp_path) == {"a": b"a", "b": b"b"}


def test_recursive_transfers_raise_for_a_missing_source(fs, folder, tmp_path):
    (tmp_path / "a").write_bytes(b"a")
    fs.pipe(f"{folder}/a", b"a")
    remote, local = ([f"{root}/a", f"{root}/missing"] for root in (folder, tmp_path))
    with pytest.raises(FileNotFoundError, match="missing"):
        fs.put(local, f"{folder}/up/", recursive=True)
    with pytest.raises(FileNotFoundError, match="missing"):
        fs.get(remote, f"{tmp_path}/down/", recursive=True)
    with pytest.raises(FileNotFoundError, match="missing"):
        fs.cat(remote, recursive=True)
    assert list(fs.cat(remote, recursive=True, on_error="omit").values()) == [b"a"]
