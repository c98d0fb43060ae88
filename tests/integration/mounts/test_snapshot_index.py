"""`mount --at` reads through the snapshot's index, and notices the snapshot's deletion."""

from __future__ import annotations

import errno
import os
import stat
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.mounts.fixtures import NUMBERS
from tests.support.waiting import wait_until

FILES = {f"f{number}": bytes([number]) * (number * 9_000) for number in range(20)}


@pytest.fixture
def tree(store):
    tree = store.create_file_tree(f"data-{next(NUMBERS)}")
    for name, data in FILES.items():
        tree.write(name, data)
    tree.snapshot("v1")
    tree.write("f1", b"newer")
    return tree


def read_files(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in directory.iterdir()}


def wait_for_index(directory: Path) -> Path:
    [path] = wait_until(lambda: list(directory.glob("*.map")))
    return path


def errno_of(function, *args) -> int | None:
    try:
        function(*args)
    except OSError as error:
        return error.errno
    return None


def test_mount_serves_before_its_index_and_then_without_the_owner(
    tree, store_path, mount, tmp_path, monkeypatch
) -> None:
    monkeypatch.setenv("FAULTS", str(tmp_path))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    (tmp_path / "no-index").touch()
    mounted = mount(store_path, tree.name, "--at=v1", program="tests.integration.mounts.steered_owner")
    wait_until((tmp_path / "refused").exists)
    assert (mounted.directory / "f1").read_bytes() == FILES["f1"]
    (tmp_path / "no-index").unlink()
    index = wait_for_index(tmp_path / "blockstore" / "indexes-0")
    assert [stat.S_IMODE(path.stat().st_mode) for path in (index.parent, index)] == [0o700, 0o600]
    (tmp_path / "no-owner").touch()
    assert errno_of((mounted.directory / "missing").stat) == errno.ENOENT
    assert read_files(mounted.directory) == FILES


@pytest.mark.parametrize("is_exported", [False, True])
def test_cached_files_of_deleted_snapshot_are_stale(tree, store_path, mount, tmp_path, is_exported) -> None:
    options = [f"--index={tmp_path}", *[f"--export={tmp_path / 'state'}"] * is_exported]
    mounted = mount(store_path, tree.name, "--at=v1", *options)
    index = wait_for_index(tmp_path)
    assert read_files(mounted.directory) == FILES
    with open(mounted.directory / "f2", "rb") as file:
        assert file.read() == FILES["f2"]
        tree.delete_snapshot("v1")
        tree.snapshot("v1")
        assert wait_until(lambda: errno_of((mounted.directory / "f1").read_bytes)) == errno.ESTALE
        assert wait_until(lambda: errno_of(os.pread, file.fileno(), 1, 0)) == errno.ESTALE
        assert wait_until(lambda: errno_of((mounted.directory / "f3").stat)) == errno.ESTALE
    assert not index.exists()
    subprocess.run([sys.executable, "-m", "blockstore_cli.main", "umount", mounted.directory], check=True)
    mounted.process.communicate()
    assert mounted.process.returncode == 0


def test_damaged_index_is_fetched_again(tree, store_path, mount, tmp_path) -> None:
    first = mount(store_path, tree.name, "--at=v1", f"--index={tmp_path}")
    index = wait_for_index(tmp_path)
    first.end()
    damaged = bytearray(index.read_bytes())
    damaged[100] ^= 1
    index.write_bytes(damaged)
    second = mount(store_path, tree.name, "--at=v1", f"--index={tmp_path}")
    wait_until(lambda: str(index) in Path(f"/proc/{second.process.pid}/maps").read_text())
    assert read_files(second.directory) == FILES
    wait_until(lambda: index.read_bytes() != damaged)


def test_nearly_full_directory_is_not_used(tree, store_path, mount, tmp_path) -> None:
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1m,mode=700", "none", tmp_path], check=True)
    try:
        mounted = mount(store_path, tree.name, "--at=v1", f"--index={tmp_path}", stderr=subprocess.PIPE)
        assert "snapshot_index_unused" in mounted.process.stderr.readline()
        assert read_files(mounted.directory) == FILES
        assert (mounted.end(), os.listdir(tmp_path)) == (0, [])
    finally:
        subprocess.run(["umount", "--lazy", tmp_path], check=True)
