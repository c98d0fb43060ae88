"""Libraries must not mistake our file objects for local files."""

from __future__ import annotations

import gzip
import io
from pathlib import Path

import pytest

LOCAL = b"an unrelated local file"
NAME = "t.parquet"

WRITERS = {
    "bucket": lambda bucket, tree, fs: bucket.open(NAME, "wb"),
    "bucket-append": lambda bucket, tree, fs: bucket.open(NAME, "ab"),
    "tree": lambda bucket, tree, fs: tree.open(NAME, "wb"),
    "tree-exclusive": lambda bucket, tree, fs: tree.open(NAME, "xb"),
    "tree-append": lambda bucket, tree, fs: tree.open(NAME, "ab"),
    "tree-update": lambda bucket, tree, fs: tree.open(NAME, "w+b"),
    "tree-unbuffered": lambda bucket, tree, fs: tree.open(NAME, "wb", buffering=0),
    "tree-text-buffer": lambda bucket, tree, fs: tree.open(NAME, "w").detach(),
    "tree-path": lambda bucket, tree, fs: (tree / NAME).open("wb"),
    "bucket-fsspec": lambda bucket, tree, fs: fs.open(f"{bucket.name}/{NAME}", "wb"),
    "bucket-fsspec-gzip": lambda bucket, tree, fs: fs.open(f"{bucket.name}/{NAME}", "wb", compression="gzip"),
    "tree-fsspec-append": lambda bucket, tree, fs: fs.open(f"{tree.name}/{NAME}", "ab"),
    "tree-fsspec-append-gzip": lambda bucket, tree, fs: fs.open(
        f"{tree.name}/{NAME}", "ab", compression="gzip"
    ),
}


@pytest.fixture
def volumes(store, fs, tmp_path, monkeypatch):
    """An empty bucket and an empty tree, and a working directory with local files of the same names."""
    bucket = store.create_bucket("objects", exist_ok=True)
    tree = store.create_file_tree("files", exist_ok=True)
    fs.rm(["objects", "files"], recursive=True)
    monkeypatch.chdir(tmp_path)
    local_files = [Path(NAME), Path("objects", NAME), Path("files", NAME)]
    for path in local_files:
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(LOCAL)
    yield bucket, tree
    assert [path.read_bytes() for path in local_files] == [LOCAL] * 3


def read_stored(writer, bucket, tree):
    data = bucket.get(NAME) if writer.startswith("bucket") else tree.read(NAME)
    return gzip.decompress(data) if writer.endswith("gzip") else data


def open_readers(bucket, tree, fs, snapshot):
    return [
        bucket.open(NAME),
        bucket.snapshot(snapshot).open(NAME),
        tree.open(NAME, "rb"),
        tree.snapshot(snapshot).open(NAME, "rb"),
        (tree / NAME).open("rb"),
        *(fs.open(f"{volume.name}{at}/{NAME}") for volume in (bucket, tree) for at in ("", f"@{snapshot}")),
    ]


@pytest.mark.parametrize("writer", WRITERS)
def test_a_writer_does_not_look_like_a_local_file(volumes, fs, writer):
    with WRITERS[writer](*volumes, fs) as file:
        assert not isinstance(file, io.BufferedWriter | io.FileIO)  # pandas 2 would open `file.name`
        assert file.name.endswith(NAME)
        with pytest.raises(io.UnsupportedOperation):
            file.fileno()
        file.write(b"data")
    assert read_stored(writer, *volumes) == b"data"


def test_a_tree_writer_behaves_like_a_buffered_file(volumes):
    _, tree = volumes
    with tree.open("a", "wb") as file:
        assert (file.name, file.raw.name) == ("a", "a")
        assert (file.readable(), file.writable(), file.seekable()) == (False, True, True)
        file.writelines([b"012", b"345"])
        assert (file.tell(), tree.read("a")) == (6, b"")
        file.flush()
        assert tree.read("a") == b"012345"
        file.seek(1)
        file.write(b"x")
        file.truncate(4)
    assert file.closed
    assert tree.read("a") == b"0x23"
    with pytest.raises(ValueError, match="closed"):
        file.write(b"late")
    tree.open("b", "wb").write(b"flushed when collected")
    assert tree.read("b") == b"flushed when collected"


def test_an_error_during_a_compressed_append_to_a_tree_is_not_masked(volumes, fs):
    with pytest.raises(ZeroDivisionError), fs.open("files/log.gz", "ab", compression="gzip"):
        raise ZeroDivisionError
    assert gzip.decompress(fs.cat("files/log.gz")) == b""
