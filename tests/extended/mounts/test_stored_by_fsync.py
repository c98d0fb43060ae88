"""Real mounts with `--stored-by-fsync`: crashes, unmounting and refused batches."""

from __future__ import annotations

import os
import random
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

import blockstore
from blockstore.gateway.fuse.mounting import unmount
from tests.api.trees import test_random
from tests.support.mounts.fixtures import MountProcess, home_mount, mount, namespace, store, store_path
from tests.support.trees.local_tree import RealTree

__all__ = ["home_mount", "mount", "namespace", "store", "store_path"]

WITHOUT_TIMER = "tests.integration.mounts.without_batch_timer"


@contextmanager
def mounted_tree(store_path: str, name: str, directory: Path, program: str) -> Iterator[MountProcess]:
    directory.mkdir()
    mounted = MountProcess(
        store_path, name, directory, "--stored-by-fsync", program=program, stderr=subprocess.PIPE
    )
    try:
        yield mounted
    finally:
        if mounted.process.returncode is None:
            mounted.end(signal.SIGKILL)
        with suppress(OSError):
            unmount(directory, lazily=True)


def sync(directory: Path) -> None:
    file = os.open(directory, os.O_RDONLY)
    try:
        os.fsync(file)
    finally:
        os.close(file)


def run_umount(directory: Path) -> int:
    command = [sys.executable, "-m", "blockstore_cli.main", "umount", directory]
    return subprocess.run(command, capture_output=True, timeout=60, check=False).returncode


def content(number: int) -> bytes:
    return b"%04d" % number * 2_000


def test_killed_mount_leaves_synced_files_and_a_prefix(store, store_path, tmp_path) -> None:
    """Without the timer, batches are stored only when the queue is full, so the kill loses files."""
    tree = store.create_file_tree("killed")
    paths = [f"d/{number // 20}/{number}" for number in range(400)]
    with mounted_tree(store_path, tree.name, tmp_path / "m", WITHOUT_TIMER) as mounted:
        for number, path in enumerate(paths):
            (mounted.directory / path).parent.mkdir(parents=True, exist_ok=True)
            (mounted.directory / path).write_bytes(content(number))
            if number == 49:
                sync(mounted.directory)
        mounted.end(signal.SIGKILL)
    snapshot = tree.snapshot("after")  # the last batch may still be on its way
    stored = [number for number, path in enumerate(paths) if snapshot.exists(path)]
    assert stored == list(range(len(stored)))
    assert 50 < len(stored) < len(paths)
    assert all(snapshot.read(paths[number]) == content(number) for number in stored)
    assert tree.check() == ([], 0)


def test_random_operations_match_a_local_file_system(store, store_path, tmp_path) -> None:
    """A refused batch would fail the sync, so this also shows that a mount never conflicts with itself."""
    store.create_file_tree("random")
    with mounted_tree(store_path, "random", tmp_path / "m", "blockstore_cli.main") as mounted:
        for seed in range(3):
            trees, outcomes = [], []
            for root in (tmp_path, mounted.directory):
                (root / str(seed)).mkdir()
                rng, tree = random.Random(seed), RealTree(root / str(seed))
                outcomes.append([test_random.outcome(test_random.step(rng)[1], tree) for _ in range(200)])
                trees.append(tree)
            assert outcomes[0] == outcomes[1]
            sync(mounted.directory)
            assert test_random.content(trees[0]) == test_random.content(trees[1])


@pytest.mark.parametrize("how", ["signal", "umount"])
def test_unmounting_stores_everything(store: blockstore.Store, store_path, tmp_path, how) -> None:
    tree = store.create_file_tree(how)
    with mounted_tree(store_path, how, tmp_path / "m", WITHOUT_TIMER) as mounted:
        directory = mounted.directory / "d"
        directory.mkdir()
        (directory / "temporary").write_bytes(b"1")
        (directory / "temporary").rename(directory / "file")
        (directory / "link").symlink_to("file")
        assert (directory / "link").read_bytes() == b"1"
        (directory / "last").write_bytes(b"2")
        (directory / "last").chmod(0o600)
        os.utime(directory, ns=(5, 7))
        if how == "signal":
            assert mounted.end() == 0
        else:
            assert run_umount(mounted.directory) == 0
        assert tree.read("/d/last") == b"2"
        assert tree.stat("/d/last").st_mode & 0o777 == 0o600
        assert tree.stat("/d").st_mtime_ns == 7


def test_skipped_unlink_is_reported_by_fsync_umount_and_the_log(store, store_path, tmp_path) -> None:
    tree = store.create_file_tree("refused")
    with mounted_tree(store_path, "refused", tmp_path / "m", WITHOUT_TIMER) as mounted:
        shared = mounted.directory / "d" / "shared"
        shared.parent.mkdir()
        shared.write_bytes(b"mine")
        other = mounted.directory / "e" / "other"
        other.parent.mkdir()
        other.write_bytes(b"mine")
        sync(mounted.directory)
        shared.unlink()
        tree.write("/d/shared", b"theirs")
        with pytest.raises(OSError, match="Input/output error"):
            sync(mounted.directory)
        assert shared.read_bytes() == b"theirs"
        other.unlink()
        tree.write("/e/other", b"theirs")
        assert run_umount(mounted.directory)
        _, log = mounted.process.communicate(timeout=30)
        assert "change_skipped path='/d/shared'" in log
        assert "change_skipped path='/e/other'" in log
