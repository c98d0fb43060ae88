"""Quotas in real mounts: `df`, the error at `write`, and deleting from a full tree."""

from __future__ import annotations

import errno
import fcntl
import mmap
import os
import random
import subprocess
import sys
from contextlib import nullcontext, suppress
from pathlib import Path

import pytest

from blockstore.ids import GiB, KiB, MiB
from tests.support.mounts.fixtures import home_mount, mount, namespace, store, store_path
from tests.support.waiting import wait_for

__all__ = ["home_mount", "mount", "namespace", "store", "store_path"]

QUOTA = 3 * MiB
CONTENT = random.Random(1).randbytes(2 * QUOTA)


def space(directory: Path) -> tuple[int, int]:
    """Return the total and free bytes that `df` shows."""
    result = os.statvfs(directory)
    return result.f_blocks * result.f_frsize, result.f_bavail * result.f_frsize


def write_until_refused(path: Path, step: int, flags: int = 0) -> int:
    """Write `CONTENT` and return the acknowledged bytes. A write must fail, and the close must not."""
    file, n_written = os.open(path, os.O_WRONLY | os.O_CREAT | flags), 0
    try:
        while n_written < len(CONTENT):
            n_written += os.write(file, CONTENT[n_written : n_written + step])
    except OSError as error:
        if error.errno != errno.ENOSPC:
            raise
        return n_written
    finally:
        os.close(file)
    pytest.fail("no write was refused")


@pytest.mark.parametrize("options", [(), ("--stored-by-fsync",)])
def test_full_tree_refuses_writes_and_allows_deleting(store, store_path, mount, options) -> None:
    tree = store.create_file_tree(f"full{len(options)}")
    tree.set_quota(bytes=QUOTA + 2 * KiB)  # the mount's lock takes a few bytes
    mounted = mount(store_path, tree.name, *options)
    root = mounted.directory
    assert space(root) == (QUOTA, QUOTA)

    assert write_until_refused(root / "large", 64 * KiB) == QUOTA
    assert tree.read("large") == CONTENT[:QUOTA]
    assert space(root) == (QUOTA, 0)
    assert write_until_refused(root / "small", 4 * KiB) == 0
    assert write_until_refused(root / "large", 4 * KiB, os.O_APPEND) == 0
    with (root / "large").open("r+b", buffering=0) as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        with pytest.raises(OSError, match="No space"):
            os.posix_fallocate(file.fileno(), QUOTA, MiB)
        file.truncate(QUOTA - MiB)
    assert space(root) == (QUOTA, MiB)

    sizes = [write_until_refused(root / "large", 300 * KiB, os.O_TRUNC)]  # replacing reuses the space
    sizes.append(write_until_refused(root / "small", 8 * KiB))
    assert sizes == [3_000 * KiB, 72 * KiB]
    (root / "large").rename(root / "renamed")
    (root / "renamed").unlink()
    (root / "new").write_bytes(CONTENT[: 2 * MiB])
    assert mounted.end() == 0
    assert tree.read("new") == CONTENT[: 2 * MiB]
    assert tree.read("small") == CONTENT[: 72 * KiB]
    assert tree.check() == ([], 0)


def test_data_is_not_batched_near_the_quota(store, store_path, mount) -> None:
    """The quota shrinks after the write. A refused batch would make the mount read-only."""
    tree = store.create_file_tree("shrinking")
    tree.set_quota(bytes=512 * MiB)
    mounted = mount(store_path, tree.name, "--stored-by-fsync", "--alone")
    (mounted.directory / "first").write_bytes(bytes(4 * KiB))
    file = os.open(mounted.directory / "late", os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
    os.write(file, bytes(KiB))
    tree.set_quota(bytes=4 * KiB)
    with suppress(OSError):
        os.close(file)
        assert tree.exists("late")  # only if the periodic write-back came first
    (mounted.directory / "first").unlink()
    (mounted.directory / "next").write_bytes(bytes(2 * KiB))
    assert mounted.end() == 0
    assert not tree.exists("first")
    assert tree.read("next") == bytes(2 * KiB)


def test_running_mount_follows_the_quota(store, home_mount) -> None:
    tree, path = store.file_tree("home"), home_mount.directory / "file"
    path.write_bytes(CONTENT[: 8 * KiB])
    tree.set_quota(bytes=4 * KiB)
    wait_for(lambda: space(home_mount.directory), lambda result: result == (4 * KiB, 0))
    with path.open("r+b", buffering=0) as file:
        file.write(b"x" * 8 * KiB)  # an overwrite needs no space
        with pytest.raises(OSError, match="No space"):
            file.write(b"y")
    assert tree.read("file") == b"x" * 8 * KiB

    tree.set_quota(bytes=1_000_000 * GiB)
    assert space(home_mount.directory)[0] < 1_000_000 * GiB  # the store has less
    tree.set_quota()
    (home_mount.directory / "more").write_bytes(CONTENT)


def test_refused_write_into_a_hole_is_dropped(store, store_path, mount) -> None:
    tree = store.create_file_tree("sparse")
    tree.set_quota(bytes=64 * KiB)
    root = mount(store_path, tree.name).directory
    with (root / "file").open("w+b", buffering=0) as file:
        file.truncate(10 * MiB)
        with pytest.raises(OSError, match="No space"):
            os.pwrite(file.fileno(), CONTENT[: 128 * KiB], 2 * MiB)
        os.pwrite(file.fileno(), b"fits", 3 * MiB)
    assert tree.read("file") == bytes(3 * MiB) + b"fits" + bytes(7 * MiB - 4)


@pytest.mark.parametrize("quota", [MiB, 512 * MiB])
def test_write_fails_right_after_the_room_is_gone(store, store_path, mount, quota) -> None:
    """A shell ignores errors of close. Near the quota, every write must fail, and otherwise the first."""
    tree = store.create_file_tree(f"taken{quota}")
    tree.set_quota(bytes=quota)
    mounted = mount(store_path, tree.name)
    path = mounted.directory / "file"
    with (mounted.directory / "open").open("wb", buffering=0) as file:
        file.write(b"first")
        if quota == MiB:
            tree.write("other", bytes(quota - tree.usage().bytes))
            with pytest.raises(OSError, match="No space"):
                file.write(b"second")
    tree.set_quota(bytes=tree.usage().bytes)
    assert subprocess.run(["bash", "-c", 'echo important > "$0"', path], check=False).returncode
    assert path.stat().st_size == 0
    assert mounted.end() == 0
    assert tree.read("open") == b"first"


def test_small_write_into_a_hole_is_stored_or_fails(store, store_path, mount) -> None:
    tree = store.create_file_tree("hole")
    tree.set_quota(bytes=2 * KiB)
    path = mount(store_path, tree.name).directory / "file"
    path.touch()
    os.truncate(path, 100 * MiB)
    with path.open("r+b", buffering=0) as file:  # close must not fail
        expected = bytes(5)
        with suppress(OSError):
            file.write(b"hello")
            expected = b"hello"
        assert os.pread(file.fileno(), 5, 0) == expected
    assert tree.read("file")[:5] == expected


@pytest.mark.parametrize("is_closed_first", [False, True])
def test_refused_mapping_fails_close_and_umount(store, store_path, mount, is_closed_first) -> None:
    tree = store.create_file_tree(f"mapped{int(is_closed_first)}")
    tree.set_quota(bytes=MiB)
    mounted = mount(store_path, tree.name, *["--alone"] * is_closed_first, stderr=subprocess.PIPE)
    path = mounted.directory / "folder" / "file"
    path.parent.mkdir()
    path.touch()
    os.truncate(path, 4 * MiB)
    file = os.open(path, os.O_RDWR)
    with mmap.mmap(file, 0) as mapping:  # it ignores the error of closing its duplicate descriptor
        if is_closed_first:
            os.close(file)
        mapping[:] = CONTENT[: 4 * MiB]
    if not is_closed_first:
        with pytest.raises(OSError, match="No space"):
            os.close(file)
    assert path.read_bytes() == tree.read("folder/file") != CONTENT[: 4 * MiB]

    command = [sys.executable, "-m", "blockstore_cli.main", "umount", mounted.directory]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode
    assert "not stored" in result.stderr
    assert "write_lost path='/folder/file'" in mounted.process.communicate(timeout=60)[1]
    assert mounted.process.returncode


@pytest.mark.parametrize("options", [(), ("--alone",)])
def test_data_refused_at_close_disappears(store, store_path, mount, options) -> None:
    tree = store.create_file_tree(f"refused{len(options)}")
    tree.set_quota(bytes=GiB)
    mounted = mount(store_path, tree.name, *options)
    path = mounted.directory / "file"
    path.write_bytes(b"old")
    with suppress(OSError), path.open("r+b", buffering=0) as file:
        file.write(CONTENT[: 8 * KiB])
        tree.set_quota(bytes=KiB)
    stored = tree.read("file")  # the new data only if the periodic write-back came first
    wait_for(lambda: (path.stat().st_size, path.read_bytes()), lambda seen: seen == (len(stored), stored))
    assert mounted.end() == 0  # close has reported the loss


def test_overwrites_leave_room_and_work_above_the_quota(store, store_path, mount) -> None:
    tree = store.create_file_tree("database")
    expected = bytearray(CONTENT[: 2_600 * KiB])
    tree.write("file", bytes(expected))
    tree.write("sparse", b"data")
    tree.truncate("sparse", 500 * KiB)
    tree.set_quota(bytes=QUOTA)
    root = mount(store_path, tree.name).directory
    for quota in (QUOTA, KiB):
        tree.set_quota(bytes=quota)
        with (root / "file").open("r+b", buffering=0) as file:
            for start in range(quota % 7, len(expected) - 4 * KiB, 200 * KiB):
                os.pwrite(file.fileno(), b"x" * 4 * KiB, start)
                expected[start : start + 4 * KiB] = b"x" * 4 * KiB
        assert tree.usage().bytes < len(expected) + KiB
    subprocess.run(["fallocate", "--punch-hole", "-o", "5000", "-l", str(MiB), root / "file"], check=True)
    expected[5_000 : 5_000 + MiB] = bytes(MiB)
    os.truncate(root / "sparse", 400 * KiB)
    assert tree.read("file") == expected
    assert tree.read("sparse") == b"data".ljust(400 * KiB, b"\0")


@pytest.mark.parametrize("has_reader", [False, True])
def test_exported_mount_reports_refused_writes_to_a_later_fsync(
    store, store_path, mount, tmp_path: Path, has_reader: bool
) -> None:
    """An NFS server ignores errors of `close`, and reopens the file when its client commits the writes."""
    tree = store.create_file_tree(f"exported-{int(has_reader)}")
    tree.write("file", bytes(8 * KiB))
    mounted = mount(store_path, tree.name, "--export", str(tmp_path / "state"))
    path = mounted.directory / "file"
    with path.open("rb") if has_reader else nullcontext():  # a reader makes RELEASE try to store them again
        file = os.open(path, os.O_WRONLY)
        os.pwrite(file, CONTENT[: 16 * KiB], 0)
        tree.set_quota(bytes=10 * KiB)
        with suppress(OSError):
            os.close(file)
        wait_for(lambda: path.stat().st_size, lambda size: size == tree.stat("file").st_size)
    with path.open("r+b", buffering=0) as reopened:
        with suppress(OSError):
            os.fsync(reopened.fileno())
            assert tree.read("file") == CONTENT[: 16 * KiB]  # only if the periodic write-back came first
        reopened.write(b"again")
        os.fsync(reopened.fileno())
    assert tree.read("file").startswith(b"again")
    assert mounted.end() == 0


@pytest.mark.parametrize("options", [(), ("--stored-by-fsync",)])
def test_file_that_cannot_be_stored_replaces_no_other(store, store_path, mount, options) -> None:
    tree = store.create_file_tree(f"replacing{len(options)}")
    tree.write("doc", b"precious")
    tree.write("doc.tmp", b"")
    root = mount(store_path, tree.name, *options).directory
    file = os.open(root / "doc.tmp", os.O_WRONLY)
    os.write(file, CONTENT[: 512 * KiB])
    tree.set_quota(bytes=64 * KiB)
    with suppress(OSError):
        (root / "doc.tmp").rename(root / "doc")  # succeeds only if the periodic write-back came first
    assert tree.read("doc") in (b"precious", CONTENT[: 512 * KiB])
    with suppress(OSError):
        os.close(file)
