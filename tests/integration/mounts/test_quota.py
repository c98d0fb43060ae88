"""Quotas in real mounts: `df`, the error at `write`, and deleting from a full tree."""

from __future__ import annotations

import errno
import fcntl
import os
import random
from contextlib import suppress
from pathlib import Path

import pytest

from blockstore.ids import GiB, KiB, MiB
from tests.support.mounts.fixtures import home, mount, namespace, place, store
from tests.support.processes.waiting import wait_for

__all__ = ["home", "mount", "namespace", "place", "store"]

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
def test_full_tree_refuses_writes_and_allows_deleting(store, place, mount, options) -> None:
    tree = store.create_file_tree(f"full{len(options)}")
    tree.set_quota(bytes=QUOTA + 2 * KiB)  # the mount's lock takes a few bytes
    mounted = mount(place, tree.name, *options)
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


def test_data_is_not_batched_near_the_quota(store, place, mount) -> None:
    """The quota shrinks after the write. A refused batch would make the mount read-only."""
    tree = store.create_file_tree("shrinking")
    tree.set_quota(bytes=MiB)
    mounted = mount(place, tree.name, "--stored-by-fsync", "--alone")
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


def test_running_mount_follows_the_quota(store, home) -> None:
    tree, path = store.file_tree("home"), home.directory / "file"
    path.write_bytes(CONTENT[: 8 * KiB])
    tree.set_quota(bytes=4 * KiB)
    wait_for(lambda: space(home.directory), lambda result: result == (4 * KiB, 0))
    with path.open("r+b", buffering=0) as file:
        file.write(b"x" * 8 * KiB)  # an overwrite needs no space
        with pytest.raises(OSError, match="No space"):
            file.write(b"y")
    assert tree.read("file") == b"x" * 8 * KiB

    tree.set_quota(bytes=1_000_000 * GiB)
    assert space(home.directory)[0] < 1_000_000 * GiB  # the store has less
    tree.set_quota()
    (home.directory / "more").write_bytes(CONTENT)


def test_refused_write_into_a_hole_is_dropped(store, place, mount) -> None:
    tree = store.create_file_tree("sparse")
    tree.set_quota(bytes=64 * KiB)
    root = mount(place, tree.name).directory
    with (root / "file").open("w+b", buffering=0) as file:
        file.truncate(10 * MiB)
        with pytest.raises(OSError, match="No space"):
            os.pwrite(file.fileno(), CONTENT[: 128 * KiB], 2 * MiB)
        os.pwrite(file.fileno(), b"fits", 3 * MiB)
    assert tree.read("file") == bytes(3 * MiB) + b"fits" + bytes(7 * MiB - 4)
