"""The errors that follow when a mount's server dies with unstored changes."""

from __future__ import annotations

import errno
import mmap
import os
import subprocess
import sys

import pytest

from blockstore.codec.files.takeover_file import DirtyRecord
from blockstore.errors import Unavailable
from blockstore.gateway.fuse.mounting import unmount
from blockstore.gateway.fuse.takeover.state_dir import read_records
from tests.support.mounts.exported import errno_of
from tests.support.mounts.takeover import (
    NEW,
    begin,
    exchange,
    held,
)
from tests.support.system_calls import copy_file_range
from tests.support.waiting import wait_until

__all__ = ["begin", "held"]


@pytest.mark.parametrize("flags", [os.O_RDWR, os.O_RDWR | os.O_APPEND])
def test_writer_of_lost_bytes_keeps_getting_errors(held, flags) -> None:
    (held.path / "a").write_bytes(b"old")
    writer, reader = held.open("a", flags), held.open("a", os.O_RDONLY)
    os.lseek(writer, 0, os.SEEK_END)
    os.write(writer, b" and lost")
    assert os.pread(reader, 100, 0) == b"old and lost"
    held.crash()
    for _ in range(2):
        assert errno_of(os.write, writer, b"after the hole") == errno.EIO
        assert errno_of(os.fsync, writer) == errno.EIO
        assert errno_of(os.ftruncate, writer, 100) == errno.EIO
        assert errno_of(os.close, os.dup(writer)) == errno.EIO
        held.hand_over()
    assert os.fstat(reader).st_size == 3
    assert os.pread(reader, 100, 0) == held.stored("a") == b"old"
    assert (held.close_file(writer), held.close_file(reader)) == (errno.EIO, 0)
    assert held.find_unreported_loss() == 0


def test_lost_overwrite_leaves_the_page_cache(begin) -> None:
    held = begin("--alone")
    (held.path / "a").write_bytes(b"o" * 4096)
    writer, reader = held.open("a"), held.open("a", os.O_RDONLY)
    os.write(writer, b"n" * 4096)
    held.crash()
    wait_until(lambda: os.pread(reader, 4096, 0) == b"o" * 4096)


def test_lost_mapping_fails_msync(held) -> None:
    (held.path / "a").write_bytes(b"o" * 4096)
    file = held.open("a")
    with mmap.mmap(file, 4096) as mapping:
        os.pwrite(file, b"lost", 0)
        mapping[-6:] = b"mapped"
        held.crash()
        assert [errno_of(mapping.flush) for _ in range(2)] == [errno.EIO] * 2
    assert held.stored("a") == b"o" * 4096


def test_writer_with_nothing_unstored_continues(held) -> None:
    synced, idle, victim = held.open("synced"), held.open("idle"), held.open("victim")
    os.write(synced, b"one")
    os.fsync(synced)
    os.write(victim, b"lost")
    held.crash()
    for file in (synced, idle):
        os.write(file, b"two")
        assert held.close_file(file) == 0
    assert (held.stored("synced"), held.stored("idle")) == (b"onetwo", b"two")


def test_new_handle_reports_the_loss_once_and_leaves_no_hole(held) -> None:
    """The kernel's NFS server closes and reopens a file between a client's WRITE and its COMMIT."""
    old = held.open("a")
    os.write(old, b"lost")
    held.crash()
    held.close_file(old)
    held.hand_over()
    new = held.open("a")
    assert errno_of(os.pwrite, new, b"next", 4) == errno.EIO
    assert [errno_of(os.fsync, new) for _ in range(2)] == [errno.EIO, 0]
    os.pwrite(new, b"again", 0)
    assert held.close_file(new) == 0
    assert held.stored("a") == b"again"


def test_rewriting_a_file_ends_its_loss(held) -> None:
    os.write(held.open("a"), b"lost")
    held.crash()
    new = held.open("a", NEW | os.O_TRUNC)
    os.write(new, b"again")
    assert errno_of(os.fsync, new) == 0


@pytest.mark.parametrize("ending", ["fsync", "truncation", "removal"])
def test_file_with_a_loss_is_not_published(held, ending) -> None:
    doc, temporary = held.path / "doc", held.path / "doc.tmp"
    doc.write_bytes(b"precious")
    temporary.write_bytes(b"new")
    writer = held.open("doc.tmp")
    os.pwrite(writer, b" version", 3)
    held.crash()
    held.close_file(writer)
    for _ in range(2):
        assert errno_of(os.rename, temporary, doc) == errno.EIO
        assert errno_of(exchange, temporary, doc) == errno_of(exchange, doc, temporary) == errno.EIO
        assert errno_of(os.link, temporary, held.path / "link") == errno.EIO
        source, target = held.open("doc.tmp", os.O_RDONLY), held.open("copy")
        assert errno_of(copy_file_range, source, target, 3) == errno.EIO
        held.hand_over()
    assert held.stored("doc") == b"precious"
    wait_until(lambda: held.find_unreported_loss() == errno.EIO)  # only `close` has told the writer
    if ending == "fsync":
        assert errno_of(os.fsync, source) == errno.EIO
    else:
        if ending == "removal":
            temporary.unlink()
        temporary.write_bytes(b"new")
    temporary.rename(doc)
    assert held.stored("doc") == b"new"


@pytest.mark.parametrize("is_stored", [True, False])
def test_directory_with_a_loss_is_not_published(capfd, begin, is_stored) -> None:
    held = begin()
    (held.path / "out.tmp/sub").mkdir(parents=True)
    if is_stored:
        (held.path / "out.tmp/sub/a").touch()
    writer = held.open("out.tmp/sub/a", NEW | os.O_TRUNC)
    os.write(writer, b"lost")
    held.crash()
    held.close_file(writer)
    for _ in range(2):
        assert errno_of(os.rename, held.path / "out.tmp", held.path / "out") == errno.EIO
        assert "incomplete_file_refused path='/out.tmp/sub/a'" in capfd.readouterr().err
        held.hand_over()
    accepted = held.open("out.tmp/sub/a" if is_stored else "out.tmp/sub", os.O_RDONLY)
    assert errno_of(os.fsync, accepted) == errno.EIO
    held.crash()
    (held.path / "out.tmp").rename(held.path / "out")


def test_repeated_rename_does_not_publish_a_loss(begin) -> None:
    held = begin(fault="read:RENAME")
    held.tree.write("doc", b"precious")
    os.write(held.open("doc.tmp"), b"new")
    assert held.call_across_crash(os.rename, held.path / "doc.tmp", held.path / "doc") == errno.EIO
    assert held.stored("doc") == b"precious"


@pytest.mark.parametrize("options", [(), ("--alone",), ("--stored-by-fsync",)])
def test_rename_stores_buffered_data_first(begin, options) -> None:
    held = begin(*options)
    held.tree.write("doc", b"precious")
    writer = held.open("doc.tmp")
    os.write(writer, b"new")
    (held.path / "doc.tmp").rename(held.path / "doc")
    held.crash()
    assert (held.stored("doc"), held.close_file(writer)) == (b"new", 0)


@pytest.mark.parametrize("name", ["stored", "leased/deferred"])
def test_synced_unlinked_file_survives_a_crash(held, name) -> None:
    (held.path / "leased").mkdir()
    file = held.open(name)
    (held.path / name).unlink()
    os.write(file, b"synced")
    os.fsync(file)
    held.crash()
    assert (os.pread(file, 100, 0), held.close_file(file)) == (b"synced", 0)


def test_creation_and_truncation_survive_on_a_shared_mount(held) -> None:
    (held.path / "old").write_bytes(b"old")
    created, truncated = held.open("new", NEW | os.O_TRUNC), held.open("old", NEW | os.O_TRUNC)
    held.crash()
    assert [held.close_file(file) for file in (created, truncated)] == [0, 0]
    assert held.stored("new") == held.stored("old") == b""


def test_lost_creation_and_truncation_fail_their_writers(begin) -> None:
    held = begin("--alone")
    (held.path / "old").write_bytes(b"old")
    created, truncated = held.open("new", NEW | os.O_TRUNC), held.open("old", NEW | os.O_TRUNC)
    held.crash()
    assert [held.close_file(file) for file in (created, truncated)] == [errno.EIO] * 2
    assert [path.name for path in held.path.iterdir()] == ["old"]
    assert (held.path / "old").read_bytes() == b"old"


def test_reader_of_an_unlinked_file_gets_the_loss(held) -> None:
    writer, reader = held.open("a"), held.open("a", os.O_RDONLY | os.O_DIRECT)
    (held.path / "a").unlink()
    os.write(writer, b"only in memory")
    assert held.close_file(writer) == 0
    held.crash()
    assert errno_of(os.pread, reader, 4096, 0) == errno.EIO


def test_lost_pages_of_a_closed_mapping_fail_the_unmount(held) -> None:
    (held.path / "a").write_bytes(bytes(4096))
    program = """if True:
        import ctypes, os, sys
        libc = ctypes.CDLL(None)
        libc.mmap.restype = ctypes.c_void_p
        file = os.open(sys.argv[1], os.O_RDWR)
        address = libc.mmap(None, 4096, 3, 1, file, 0)
        os.close(file)
        ctypes.memmove(address, b"lost", 4)
        libc.sync_file_range(os.open(sys.argv[1], os.O_RDONLY), 0, 0, 7)
        print(flush=True)
        input()
    """
    with subprocess.Popen(
        [sys.executable, "-c", program, held.path / "a"], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as process:
        assert process.stdout.readline()
        wait_until(lambda: any(isinstance(record, DirtyRecord) for record in read_records(held.state)))
        held.crash()
        process.communicate(b"\n", timeout=60)
    wait_until(lambda: held.find_unreported_loss() == errno.EIO)
    held.hand_over()
    assert held.find_unreported_loss() == errno.EIO
    unmount(held.path, lazily=True)
    assert held.wait() == Unavailable.exit_code


def test_lost_batch_fails_the_mount_and_keeps_the_original(begin) -> None:
    held = begin("--stored-by-fsync", "--alone")
    (held.path / "original").write_bytes(b"data")
    root = held.open(".", os.O_RDONLY)
    os.fsync(root)
    held.crash()  # nothing is pending, so nothing fails
    (held.path / "copy").write_bytes(b"data")  # a server's first change is stored directly
    (held.path / "second copy").write_bytes(b"data")
    assert not held.tree.exists("second copy")
    for replace in (held.crash, held.hand_over):
        replace()
        assert errno_of(os.unlink, held.path / "original") == errno.EIO
        assert errno_of(os.fsync, root) == errno.EIO
    assert (held.path / "original").read_bytes() == b"data"
