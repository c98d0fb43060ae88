"""Diff, restore and rollback distinguish values that have equal size, CRC-32C and metadata."""

from __future__ import annotations

import os

import pytest

import blockstore
from blockstore.codec.checksum import crc32c
from blockstore.ids import MiB
from tests.support.equal_checksums import checksummed


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    with blockstore.open(tmp_path_factory.mktemp("equal") / "store") as opened:
        yield opened


def overwrite(tree, path, offset, data):
    with tree.open(path, "r+b") as file:
        file.seek(offset)
        file.write(data)


def test_the_test_data_has_equal_checksums():
    first, second = checksummed(1), checksummed(2)
    assert first != second
    assert crc32c(b"before" + first + b"after") == crc32c(b"before" + second + b"after")


@pytest.mark.parametrize(("offset", "size"), [(4096, 4096), (MiB + 8192, 4096), (MiB, MiB)])
def test_tree_rollback_restores_data_with_an_equal_checksum(store, offset, size):
    tree = store.create_file_tree(f"rollback-{offset}")
    tree.write("/image", b"x" * 3 * MiB)
    overwrite(tree, "/image", offset, checksummed(1, size))
    original = tree.read("/image")
    tree.snapshot("monday")
    overwrite(tree, "/image", offset, checksummed(2, size))
    changed = tree.read("/image")

    safety = tree.rollback("monday").safety
    assert tree.read("/image") == original
    assert (tree.diff("monday"), tree.check()) == ([], ([], 0))
    tree.rollback(safety)
    assert tree.read("/image") == changed


@pytest.mark.parametrize("lead", [0, 2 * MiB])
def test_tree_diff_lists_a_replaced_file_with_equal_checksum_and_time(store, lead):
    tree = store.create_file_tree(f"diff-{lead}")

    def install(label):
        tree.write("/new", b"x" * lead + checksummed(label))
        tree.set_attributes("/new", ns=(1, 1))
        tree.rename("/new", "/image")

    install(1)
    tree.snapshot("monday")
    install(2)
    assert [(change.kind, change.path) for change in tree.diff("monday")] == [("changed", "/image")]
    install(1)
    assert tree.diff("monday") == []


def test_tree_diff_omits_files_that_were_changed_and_restored(store):
    tree = store.create_file_tree("restored")
    tree.write("/large", os.urandom(2 * MiB + 5))
    overwrite(tree, "/large", MiB, checksummed(1))
    tree.snapshot("monday")
    overwrite(tree, "/large", MiB, checksummed(2))
    assert [change.path for change in tree.diff("monday")] == ["/large"]
    tree.restore("/large", "monday", replace=True)
    assert tree.diff("monday") == []


def create_bucket_with_crc_collision(store, name):
    """`a` and `b` differ only in their bytes, and `c` is a copy of `a`: one batch has one time."""
    bucket = store.create_bucket(name)
    with bucket.batch() as batch:
        for key, label in (("a", 1), ("b", 2), ("c", 1)):
            batch.put(key, checksummed(label))
    bucket.snapshot("monday")
    return bucket


def test_bucket_diff_and_rollback_see_an_object_with_an_equal_checksum(store):
    bucket = create_bucket_with_crc_collision(store, "rollback")
    bucket.copy("b", "a")
    assert [change.name for change in bucket.diff("monday")] == ["a"]
    assert bucket.rollback("monday").changed == 1
    assert bucket.get("a") == checksummed(1)
    assert list(bucket.diff("monday")) == []


def test_bucket_diff_omits_equal_bytes_that_are_stored_elsewhere(store):
    bucket = create_bucket_with_crc_collision(store, "elsewhere")
    bucket.copy("c", "a")
    assert list(bucket.diff("monday")) == []
    assert bucket.rollback("monday").safety == ""


@pytest.mark.parametrize("selection", [{"names": "a"}, {"prefix": "a"}])
def test_restore_to_another_name_replaces_an_object_with_an_equal_checksum(store, selection):
    bucket = create_bucket_with_crc_collision(store, f"to-{next(iter(selection))}")
    assert bucket.restore(**selection, at="monday", to="b").changed == 1
    assert bucket.get("b") == checksummed(1)
    assert bucket.restore(**selection, at="monday", to="c").changed == 0
