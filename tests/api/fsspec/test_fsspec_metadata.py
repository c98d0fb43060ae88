"""Metadata is stored when it is passed, and kept when files are copied or moved."""

from __future__ import annotations

import stat
from contextlib import nullcontext

import fsspec
import pytest

from blockstore.errors import InvalidRequest
from blockstore.ids import KiB
from tests.support.fsspec.fixtures import NUMBERS

METADATA = {"colour": "grün", ":content-type": "image/png"}
SIZES = [1, 200 * KiB]  # stored in a batch, and separately


def open_volume(store, path):
    name = path.partition("/")[0]
    return store.file_tree(name) if "tree" in name else store.bucket(name)


def stored_metadata(store, path):
    volume, name = open_volume(store, path), path.partition("/")[2]
    if "tree" not in volume.name:
        return volume.stat(name).metadata
    return {key.removeprefix("user."): value.decode() for key, value in volume.getxattrs(name).items()}


def create(fs, store, path, size):
    """Create a file with METADATA without using the code under test."""
    volume, name = open_volume(store, path), path.partition("/")[2]
    if "tree" in volume.name:
        fs.pipe(path, bytes(size))
        volume.setxattrs(name, {f"user.{key}": value.encode() for key, value in METADATA.items()})
    else:
        volume.put(name, bytes(size), metadata=METADATA)


@pytest.fixture(params=["bucket", "file_tree"])
def other(request, store):
    name = f"other-{request.param}".replace("_", "-")
    getattr(store, f"create_{request.param}")(name, exist_ok=True)
    return f"{name}/{next(NUMBERS)}"


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("method", ["mv", "cp"])
def test_metadata_follows_a_file_to_another_volume(fs, store, folder, other, method, size):
    create(fs, store, f"{folder}/a", size)
    getattr(fs, method)(folder, other, recursive=True)
    assert stored_metadata(store, f"{other}/a") == METADATA
    assert fs.cat(f"{other}/a") == bytes(size)


def test_cp_from_a_snapshot_keeps_metadata(fs, store, volume, folder):
    create(fs, store, f"{folder}/a", 1)
    open_volume(store, volume).snapshot("v1")
    fs.rm(f"{folder}/a")
    fs.cp(f"{folder}/a".replace(volume, f"{volume}@v1"), f"{folder}/a")
    assert stored_metadata(store, f"{folder}/a") == METADATA


def test_cp_within_a_volume_keeps_or_replaces_metadata(fs, store, folder):
    create(fs, store, f"{folder}/a", 1)
    fs.cp(f"{folder}/a", f"{folder}/b")
    fs.cp(f"{folder}/a", f"{folder}/c", metadata={"new": "1"})
    assert stored_metadata(store, f"{folder}/b") == METADATA
    assert stored_metadata(store, f"{folder}/c") == {"new": "1"}


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("in_transaction", [False, True])
def test_the_metadata_argument_is_stored(fs, store, folder, tmp_path, in_transaction, size):
    (tmp_path / "a").write_bytes(bytes(size))
    with fs.transaction if in_transaction else nullcontext():
        fs.pipe(f"{folder}/pipe", bytes(size), metadata=METADATA)
        fs.put(str(tmp_path / "a"), f"{folder}/put", metadata=METADATA)
        fs.write_text(f"{folder}/text", "x" * size, metadata=METADATA)
        with fs.open(f"{folder}/open", "xb", metadata=METADATA) as file:
            file.write(bytes(size))
    for name in ("pipe", "put", "text", "open"):
        assert stored_metadata(store, f"{folder}/{name}") == METADATA
        assert fs.size(f"{folder}/{name}") == size


def test_metadata_as_a_storage_option(store, location, folder):
    with fsspec.open(f"blockstore://{folder}/a", "wb", store=location, metadata=METADATA):
        pass
    assert stored_metadata(store, f"{folder}/a") == METADATA


def test_appending_keeps_or_changes_metadata(fs, store, folder):
    create(fs, store, f"{folder}/a", 1)
    with fs.open(f"{folder}/a", "ab") as file:
        file.write(b"x")
    assert stored_metadata(store, f"{folder}/a") == METADATA
    fs.open(f"{folder}/a", "ab", metadata=METADATA | {"colour": "red"}).close()
    assert stored_metadata(store, f"{folder}/a") == METADATA | {"colour": "red"}
    assert fs.cat(f"{folder}/a") == b"\0x"


def test_metadata_counts_towards_the_size_of_a_batch(fs, folder):
    fs.pipe({f"{folder}/{n}": b"" for n in range(120)}, metadata={"long": "x" * 8_000})
    assert len(fs.find(folder)) == 120


def test_invalid_metadata_is_refused_before_anything_is_written(fs, folder):
    with pytest.raises(InvalidRequest):
        fs.open(f"{folder}/a", "wb", metadata={"n": 1})
    with pytest.raises(InvalidRequest):
        fs.pipe(f"{folder}/a", b"", metadata={"n": 1})
    assert not fs.exists(f"{folder}/a")


def test_mv_between_trees_keeps_attributes(fs, store):
    source, target = store.create_file_tree("tree-1"), store.create_file_tree("tree-2")
    fs.pipe("tree-1/d/a", b"1")
    xattrs = {"user.binary": b"\xff", "trusted.note": b"1"}
    for path, mode in (("/d", 0o700), ("/d/a", 0o600)):
        source.set_attributes(path, mode=mode, uid=7, gid=8, ns=(1, 2))
        source.setxattrs(path, xattrs)
    fs.mv("tree-1/d", "tree-2/d", recursive=True)
    for path, mode in (("/d", 0o700), ("/d/a", 0o600)):
        info = target.stat(path)
        assert (stat.S_IMODE(info.st_mode), info.st_uid, info.st_gid) == (mode, 7, 8)
        assert target.getxattrs(path) == xattrs
    assert target.stat("/d/a").st_mtime_ns == 2


def test_a_binary_attribute_is_not_lost_on_the_way_to_a_bucket(fs, store):
    tree, bucket = store.create_file_tree("binary-tree"), store.create_bucket("text-only")
    tree.write("/a", b"1")
    tree.setxattrs("/a", {"user.binary": b"\xff", "user.text": b"t"})
    with pytest.raises(InvalidRequest):
        fs.mv("binary-tree/a", "text-only/a")
    fs.cp("binary-tree/a", "text-only/a")
    assert bucket.stat("a").metadata == {"text": "t"}
