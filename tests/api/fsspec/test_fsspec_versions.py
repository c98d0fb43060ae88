"""The option `version_id` either selects a version or is refused."""

from __future__ import annotations

import pickle

import fsspec
import pytest

from blockstore.errors import InvalidRequest
from tests.support.fsspec.fixtures import NUMBERS


@pytest.fixture
def bucket(store):
    bucket = store.create_bucket(f"versioned-{next(NUMBERS)}")
    bucket.set_versioning()
    return bucket


@pytest.fixture
def path(bucket):
    return f"{bucket.name}/a[1]"


@pytest.fixture
def old(bucket):
    bucket.put("a[1]", b"old", metadata={"k": "v"})
    version = bucket.version_info("a[1]").id
    bucket.put("a[1]", b"current")
    bucket.put("a1", b"matches the pattern")
    return version


@pytest.mark.parametrize("is_deleted", [False, True])
def test_reads_and_copies(fs, bucket, path, old, tmp_path, is_deleted):
    if is_deleted:
        fs.rm_file(path)
    assert (fs.cat(path, version_id=old), fs.read_text(path, version_id=old)) == (b"old", "old")
    assert fs.cat_file(path, -2, version_id=old) == b"ld"
    info = fs.info(path, version_id=old)
    assert (info["size"], info["VersionId"], fs.exists(path, version_id=old)) == (3, old, True)
    with fs.open(path, version_id=old) as file, pickle.loads(pickle.dumps(file)) as copy:
        assert file.read() == copy.read() == b"old"
    fs.get(path, tmp_path, version_id=old)
    fs.get_file(path, tmp_path / "new/b", version_id=old)
    assert (tmp_path / "a[1]").read_bytes() == (tmp_path / "new/b").read_bytes() == b"old"
    fs.copy(path, f"{bucket.name}/d/", version_id=old)
    fs.copy(path, path, version_id=old)
    assert (bucket.get("d/a[1]"), fs.cat(path), fs.info(path)["metadata"]) == (b"old", b"old", {"k": "v"})


def test_storage_options(location, bucket, path, old):
    with fsspec.open(f"blockstore://{path}", store=location, version_id=old) as file:
        assert file.read() == b"old"
        with pytest.raises(InvalidRequest):
            file.fs.rm(path)
    aware = fsspec.filesystem("blockstore", store=location, version_aware=True)
    assert aware.info(path)["VersionId"] == bucket.version_info("a[1]").id
    assert aware.isdir(bucket.name)


def test_rm_deletes_only_that_version(fs, path, old):
    fs.rm(path, version_id=old)
    assert (fs.cat(path), fs.exists(path, version_id=old)) == (b"current", False)
    for method in (fs.cat, fs.open, fs.info, fs.rm_file):
        with pytest.raises(FileNotFoundError):
            method(path, version_id=old)


def test_other_uses_are_refused(fs, store, bucket, path, old):
    bucket.snapshot("s")
    store.create_file_tree("tree")
    before = list(bucket.versions())
    for method, *args in (
        (fs.mv, path, f"{path}x"), (fs.open, path, "wb"), (fs.open, path, "ab"), (fs.pipe, path, b""),
        (fs.put, __file__, path), (fs.put_file, __file__, path), (fs.touch, path), (fs.rm, [path]),
        (fs.rm, path, True), (fs.cat, [path]), (fs.cat_ranges, [path], 0, 1), (fs.ls, path), (fs.du, path),
        (fs.glob, path), (fs.cat, "tree/a"), (fs.cat, f"{bucket.name}@s/a1"), (fs.info, bucket.name),
    ):  # fmt: skip
        with pytest.raises(InvalidRequest):
            method(*args, version_id=old)
    assert list(bucket.versions()) == before


def test_s3_spelling_of_the_option_is_refused(fs):
    with pytest.raises(InvalidRequest, match="version_id"):
        fs.cat("docs/a", VersionId="null")
    with pytest.warns(UserWarning, match="VersionId"):
        pinned = fsspec.filesystem("blockstore", **fs.storage_options, VersionId="null")
    with pytest.raises(InvalidRequest, match="version_id"):
        pinned.open("docs/a")
