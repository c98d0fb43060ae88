"""Opening an embedded store makes it durable, and syncs the entire file system only when in doubt."""

import errno
import os
import shutil
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

import blockstore
from blockstore.codec.files.sync_cache import NAME as CACHE
from blockstore.codec.files.sync_marker import NAME as MARKER
from blockstore.runtime.disk import file_sync, real_disk
from tests.support.processes.release import released

FILE_SYSTEM = "the file system"


@pytest.fixture
def synced(monkeypatch):
    """Record each synced path, or `FILE_SYSTEM`, in place of the sync."""
    paths = []
    monkeypatch.setattr("blockstore.daemon.disks.startup_sync.CLOSING_SECONDS_MAX", float("inf"))
    monkeypatch.setattr(os, "fsync", lambda fd: paths.append(Path(os.readlink(f"/proc/self/fd/{fd}"))))
    for module in (file_sync, real_disk):
        monkeypatch.setattr(module, "sync_file_system", lambda _: paths.append(FILE_SYSTEM))
    return paths


@pytest.fixture
def small(tmp_path, synced):
    with blockstore.open(tmp_path / "store") as store:
        store.create_bucket("b").put("x", b"1")
    synced.clear()
    return tmp_path / "store"


@pytest.fixture
def large(small, synced):
    for n in range(file_sync.N_SYNCS_MAX):
        (small / f"disk-1/extra-{n}").write_bytes(b"old")
    reopen(small)
    reopen(small)  # All the extra files may have had the newest change time at the first open.
    assert FILE_SYSTEM in synced
    assert (small / "disk-1" / MARKER).exists()
    synced.clear()
    return small


def reopen(directory):
    with blockstore.open(directory) as store:
        assert store.bucket("b").get("x") == b"1"


def test_reopening_syncs_only_what_has_changed(small, synced):
    unchanged, changed = small / "disk-1/extra-0", small / "disk-1/extra-1"
    for file in (unchanged, changed):
        file.write_bytes(b"old")
    reopen(small)
    reopen(small)
    before = changed.stat()
    changed.write_bytes(b"new")
    os.utime(changed, ns=(before.st_atime_ns, before.st_mtime_ns))
    synced.clear()
    reopen(small)
    assert {changed, small / "control/raft/vote"} <= set(synced)
    assert not {unchanged, small / "node.json", small / "disk-1/superblock", FILE_SYSTEM} & set(synced)
    synced.clear()
    reopen(small.rename(small.with_name("moved")))
    assert small.parent in synced


def test_change_time_in_the_future_proves_no_clock_tick(monkeypatch):
    stamps = {"now": 5, "future": 10**30}
    with monkeypatch.context() as patch:
        patch.setattr(file_sync, "try_sync_paths", lambda _: True)
        patch.setattr(file_sync, "os", Mock(stat=lambda name: Mock(st_ctime_ns=stamps[name])))
        assert (cache := file_sync.SyncCache()).try_sync(list(stamps))
    assert not cache.durable


def test_entry_of_the_current_clock_tick_is_synced_again(tmp_path, synced):
    cache = file_sync.SyncCache()
    assert cache.try_sync([tmp_path])
    assert cache.try_sync([tmp_path])
    assert synced == [tmp_path] * 2


@pytest.mark.parametrize("event", ["kill", "copy", "damaged cache"])
def test_small_store_syncs_each_file_and_directory(small, synced, event):
    reopen(small)
    if event == "kill":
        program = "import blockstore, os\nstore = blockstore.open('.')\nos._exit(0)"
        subprocess.run([sys.executable, "-c", program], cwd=small, check=True)
    elif event == "copy":
        subprocess.run(["cp", "-a", small, small := small.with_name("copy")], check=True)
    else:
        os.truncate(small / "control" / CACHE, (small / "control" / CACHE).stat().st_size - 32)
    synced.clear()
    paths = {
        small.parent,
        small,
        *(path for path in small.rglob("*") if path.name not in ("lock", "lanes.sock", CACHE)),
    }
    with blockstore.open(small):
        assert paths - set(synced) == set()
    assert FILE_SYSTEM not in synced


def test_clean_close_spares_the_file_system(large, synced):
    disk = large / "disk-1"
    with blockstore.open(large, read_only=True):
        assert (disk / MARKER).exists()
    with blockstore.open(large) as store:
        assert not (disk / MARKER).exists()
        store.bucket("b").put("y", b"2")
        (disk / "extra-1").write_bytes(b"new")
    assert synced.index(disk / "extra-1") < synced.index(disk / f"{MARKER}.new")
    reopen(large.rename(large.with_name("moved")))
    assert FILE_SYSTEM not in synced
    assert disk / "extra-0" not in synced


@pytest.mark.parametrize("event", ["restored file", "copy", "damaged marker", "symlink"])
def test_marker_is_ignored_after_a_change(large, synced, event):
    file = large / "disk-1/extra-0"
    if event == "restored file":
        before = file.stat()
        file.write_bytes(b"new")
        os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))
    elif event == "copy":
        subprocess.run(["cp", "-a", large, large.with_name("copy")], check=True)
        shutil.rmtree(large)
        large.with_name("copy").rename(large)
    elif event == "damaged marker":
        os.truncate(large / "disk-1" / MARKER, 12)
    else:
        file.with_name("link").symlink_to(file)
    reopen(large)
    assert FILE_SYSTEM in synced


@pytest.mark.parametrize("is_released", [False, True])
def test_killed_process_leaves_no_marker(large, synced, is_released):
    """An earlier release recovers the disk even if it then refuses the store's feature level."""
    program = "import blockstore, os\ntry: store = blockstore.open('.')\nfinally: os._exit(0)"
    prefix = released("1756af66") if is_released else ()
    subprocess.run([*prefix, sys.executable, "-c", program], cwd=large, check=True)
    assert not (large / "disk-1" / MARKER).exists()
    reopen(large)
    assert FILE_SYSTEM in synced


@pytest.mark.parametrize("code", [errno.EIO, errno.EINVAL])
def test_failed_sync_at_close_leaves_no_marker(large, monkeypatch, code):
    file = large / "disk-1/extra-0"

    def fail(fd):
        if os.path.samestat(os.fstat(fd), file.stat()):
            raise OSError(code, os.strerror(code))

    with blockstore.open(large):
        file.write_bytes(b"new")
        monkeypatch.setattr(os, "fsync", fail)
    assert not (large / "disk-1" / MARKER).exists()


def test_run_that_creates_many_files_leaves_a_marker(small, synced):
    with blockstore.open(small):
        for n in range(2 * file_sync.N_SYNCS_MAX):
            (small / f"disk-1/extra-{n}").write_bytes(b"new")
    assert (small / "disk-1" / MARKER).exists()
    assert FILE_SYSTEM not in synced
