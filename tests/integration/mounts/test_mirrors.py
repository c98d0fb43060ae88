"""Mounts of trees that are not the primary."""

from __future__ import annotations

import errno
import fcntl
import os
from contextlib import contextmanager, suppress
from functools import partial

import pytest

from blockstore.errors import InvalidRequest, Unavailable
from blockstore.ids import MiB
from tests.support import volume_pair
from tests.support.mounts.fixtures import MountProcess
from tests.support.waiting import wait_until


@contextmanager
def raises_erofs():
    with pytest.raises(OSError, match=os.strerror(errno.EROFS)):
        yield


@pytest.mark.parametrize("options", [(), ("--alone", "--stored-by-fsync"), ("--export={}",)])
def test_mirror_is_read_only_and_follows_publications(store, store_path, mount, tmp_path, options) -> None:
    source, name = f"source{len(options)}", f"mirror{len(options)}"
    tree = store.create_file_tree(source)
    tree.mkdir("/old")
    tree.write("/old/file", b"a" * 2 * MiB)
    volume_pair.run(store_path, volume_pair.create_mirror, source, name)
    with pytest.raises(InvalidRequest, match="first copy"):
        store.file_tree(name)
    volume_pair.run(store_path, volume_pair.copy, source, name)
    mounted = mount(store_path, name, *(option.format(tmp_path) for option in options))
    root = mounted.directory
    assert os.statvfs(root).f_flag & os.ST_RDONLY
    with raises_erofs():
        (root / "new").touch()
    with (root / "old/file").open("rb", buffering=0) as file:
        fcntl.lockf(file, fcntl.LOCK_SH)
        assert file.read() == b"a" * 2 * MiB
        with tree.open("/old/file", "r+b") as changed:
            changed.write(b"b" * 2 * MiB)
        volume_pair.run(store_path, volume_pair.copy, source, name)
        wait_until(lambda: os.pread(file.fileno(), 2 * MiB, 0) == b"b" * 2 * MiB)
    tree.rename("/old", "/new")
    assert os.listdir(root) == ["old"]
    volume_pair.run(store_path, volume_pair.copy, source, name)
    wait_until(lambda: os.listdir(root) == ["new"] and not (root / "old").exists())
    assert (root / "new/file").stat().st_ino == tree.stat("/new/file").st_ino
    assert mounted.end() == 0


def test_demotion_fails_buffered_writes_and_makes_the_mount_read_only(store, store_path, mount) -> None:
    tree = store.create_file_tree("demoted")
    mounted = mount(store_path, "demoted")
    path = mounted.directory / "file"
    path.write_bytes(b"stored")
    file = os.open(path, os.O_RDWR)
    volume_pair.run(store_path, volume_pair.demote, "demoted")
    os.write(file, b"buffer")
    for call in (partial(os.fsync, file), partial(os.close, file), partial(os.open, path, os.O_WRONLY)):
        with raises_erofs():
            call()
    wait_until(lambda: path.read_bytes() == b"stored")
    assert tree.read("/file") == b"stored"
    assert mounted.end() == 0


@pytest.mark.parametrize("options", [(), ("--alone", "--stored-by-fsync")])
def test_open_files_refuse_writes_until_the_tree_is_writable_again(store, store_path, mount, options) -> None:
    name = f"reinstated{len(options)}"
    tree = store.create_file_tree(name)
    tree.write("/file", b"stored")
    mounted = mount(store_path, name, *options)
    with (mounted.directory / "file").open("r+b", buffering=0) as file:
        volume_pair.run(store_path, volume_pair.demote, name)
        with raises_erofs():
            os.link(file.name, mounted.directory / "link")
        with raises_erofs():
            file.write(b"refused")
        with raises_erofs():
            os.posix_fallocate(file.fileno(), 0, 100)
        store.cancel_demotion(name)

        def try_write() -> bool:
            with suppress(OSError):
                return file.write(b"S") == 1
            return False

        wait_until(try_write)
    (mounted.directory / "new").write_bytes(b"new")
    assert mounted.end() == 0
    assert (tree.read("/file"), tree.read("/new")) == (b"Stored", b"new")


def test_unmounting_reports_acknowledged_changes_that_a_demotion_discarded(
    store, store_path, tmp_path
) -> None:
    tree = store.create_file_tree("batched")
    program = "tests.integration.mounts.without_batch_timer"
    mounted = MountProcess(store_path, "batched", tmp_path, "--alone", "--stored-by-fsync", program=program)
    try:
        (tmp_path / "first").write_bytes(b"1")
        volume_pair.run(store_path, volume_pair.demote, "batched")
        (tmp_path / "second").write_bytes(b"2")
    finally:
        exit_code = mounted.end()
    assert exit_code == Unavailable.exit_code
    assert "second" not in tree.listdir("/")
