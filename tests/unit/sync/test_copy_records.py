"""The formats of a copy's records, the user's cache, and the wait for the file system's clock."""

from __future__ import annotations

import os
import time
from types import SimpleNamespace

import msgspec
import pytest

from blockstore.models.bucket import decode_meta, decode_origin, encode_meta, with_origin
from blockstore.models.copy_origin import local_version, origin_mark
from blockstore.models.tree import Inode
from blockstore.sync import change_clock, copy_records
from blockstore.sync.change_clock import ChangeClock
from blockstore.sync.copy_records import CopyRecords
from blockstore.sync.file_comparison import SyncAttributes, compare_versions
from blockstore.sync.synchronizer import ComparisonResult

MILLISECOND = 10**6


@pytest.fixture(autouse=True)
def cache(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    return tmp_path / "cache"


def list_records(cache):
    return [path for path in cache.rglob("*") if path.is_file()]


def test_origin_is_a_fourth_element():
    plain = encode_meta({"a": "b"}, 1.5)
    meta = with_origin(plain, b"v")
    assert msgspec.msgpack.decode(meta) == [1, 1.5, {"a": "b"}, b"v"]
    assert (decode_meta(meta), decode_origin(meta), decode_origin(plain)) == ((1.5, {"a": "b"}), b"v", b"")


def test_versions_and_marks_are_pinned():
    version = local_version(SimpleNamespace(st_ino=1, st_size=2, st_mtime_ns=3, st_ctime_ns=4))
    assert version.hex() == "334c623ac1eefba121e32312bdaafe1f"
    assert origin_mark(version, Inode(5, 0, data=6, writes=7)) == 727982113


def test_mark_vouches_only_for_its_content():
    source, inode = SyncAttributes(1, version=b"v"), Inode(5, 0, data=5)
    inode = inode._replace(parent=origin_mark(b"v", inode))
    targets = inode, inode._replace(mode=0o600), inode._replace(writes=1), inode._replace(data=6)
    results = [compare_versions(source, SyncAttributes(1, changed_ns=10**18, inode=new)) for new in targets]
    assert results == [ComparisonResult.EQUAL] * 2 + [ComparisonResult.UNKNOWN] * 2


def test_source_that_changed_in_the_tick_of_an_unrecorded_write_is_compared():
    source = SyncAttributes(1, version=b"v", changed_ns=1)
    targets = [SyncAttributes(1, checksum="c", changed_ns=n * MILLISECOND) for n in (5, 50)]
    results = [compare_versions(source, target) for target in targets]
    assert results == [ComparisonResult.UNKNOWN, ComparisonResult.EQUAL]


def test_version_is_taken_only_after_its_tick(tmp_path):
    with open(tmp_path / "f", "wb") as file:
        ChangeClock().read_version(file.fileno())
        assert time.time_ns() - os.fstat(file.fileno()).st_ctime_ns >= 19 * MILLISECOND


def test_file_system_that_is_ahead_costs_one_tick(monkeypatch):
    now = SimpleNamespace(monotonic_ns=lambda: 0, time_ns=lambda: 0)
    monkeypatch.setattr(change_clock, "time", now)
    clock, status = ChangeClock(), SimpleNamespace(st_dev=1, st_ctime_ns=10**15 + 1)
    assert clock.wait_seconds(status) == 0.02
    now.monotonic_ns = lambda: 20 * MILLISECOND
    assert clock.wait_seconds(status) == 0


def test_concurrent_copies_keep_each_others_entries(tmp_path):
    first, second = tmp_path / "a", tmp_path / "b"
    first.touch()
    with CopyRecords() as outer:
        outer.add_equal(str(second), b"2", b"y")
        with CopyRecords() as inner:
            inner.add_equal(str(first), b"1", b"x")
    find = CopyRecords().find
    assert [find(str(first), b"1"), find(str(second), b"2"), find(str(first), b"3")] == [(b"x",), (b"y",), ()]


def test_damaged_record_is_ignored(tmp_path, cache):
    with CopyRecords() as records:
        records.add_equal(str(tmp_path / "a"), b"1", b"x")
    [path] = list_records(cache)
    path.write_bytes(path.read_bytes()[:-1] + b"y")
    assert CopyRecords().find(str(tmp_path / "a"), b"1") is None


def test_only_old_records_of_missing_directories_are_pruned(tmp_path, cache):
    def add(*folders):
        with CopyRecords() as records:
            for folder in folders:
                records.add_equal(f"{folder}/a", b"1", b"x")

    folders = tmp_path, tmp_path / "old", tmp_path / "recent"
    add(*folders[:2])
    for path in list_records(cache):
        os.utime(path, (0, 0))
    add(folders[2])
    for path in list_records(cache):
        copy_records._prune(path.parent)
    assert [CopyRecords().find(f"{folder}/a", b"1") for folder in folders] == [(b"x",), None, (b"x",)]
