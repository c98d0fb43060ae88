"""What programs keep when a mount's server is replaced."""

from __future__ import annotations

import errno
import mmap
import os
import signal

import pytest

from blockstore.errors import Unavailable
from blockstore.ids import MiB
from tests.support.mounts.exported import errno_of
from tests.support.mounts.takeover import (
    NEW,
    begin,
    held,
)

__all__ = ["begin", "held"]


@pytest.mark.parametrize("options", [(), ("--alone",), ("--stored-by-fsync",)])
def test_handover_keeps_every_buffer(begin, options) -> None:
    held = begin(*options)
    (held.path / "d").mkdir()
    (held.path / "d/closed").write_bytes(b"closed")
    (held.path / "stored").write_bytes(b"")
    files = {
        "d/deferred": held.open("d/deferred", NEW | os.O_EXCL),
        "stored": held.open("stored"),
        "appended": held.open("appended", NEW | os.O_APPEND),
        "never stored": held.open("never stored", NEW | os.O_TRUNC),
        "orphan": held.open("orphan"),
    }
    content = os.urandom(MiB + 5)
    for file in files.values():
        os.write(file, content)
    for name in ("never stored", "orphan"):
        (held.path / name).unlink()
    for _ in range(2):
        held.hand_over()
        for file in files.values():
            os.write(file, b"+")
    for file in files.values():
        assert os.pread(file, 2 * MiB, 0) == content + b"++"
        os.fsync(file)
        assert held.close_file(file) == 0
    assert [held.stored(name) for name in ("d/deferred", "stored", "appended")] == [content + b"++"] * 3
    assert held.stored("d/closed") == b"closed"
    assert held.find_unreported_loss() == 0


def test_handover_keeps_a_mapping(held) -> None:
    file = held.open("a")
    os.ftruncate(file, 8192)
    with mmap.mmap(file, 8192) as mapping:
        mapping[:3] = b"one"
        held.hand_over()
        mapping[-3:] = b"two"
        mapping.flush()
    assert held.stored("a") == b"one" + bytes(8186) + b"two"


def test_handover_keeps_the_errors_of_refused_pages(held) -> None:
    held.tree.set_quota(bytes=MiB)
    held.hand_over()  # a new server knows the quota
    file = held.open("a")
    os.ftruncate(file, 4 * MiB)
    with mmap.mmap(file, 4 * MiB) as mapping:
        mapping[:] = b"x" * (4 * MiB)
    assert errno_of(os.fsync, file) == errno.ENOSPC
    held.tree.set_quota(bytes=100 * MiB)
    held.hand_over()
    assert errno_of(os.fsync, file) == errno.ENOSPC
    assert held.find_unreported_loss() == errno.ENOSPC


def test_unlinked_file_lives_until_its_last_inherited_handle_is_closed(held) -> None:
    (held.path / "a").write_bytes(b"content")
    first, second = held.open("a", os.O_RDONLY), held.open("a", os.O_RDONLY | os.O_DIRECT)
    held.crash()
    (held.path / "a").unlink()
    held.close_file(first)
    held.crash()
    assert os.pread(second, 4096, 0) == b"content"


def test_handover_without_a_store_is_a_crash(begin) -> None:
    held = begin(fault="stalled")
    file = held.open("a")
    os.write(file, b"lost")
    assert held.end(signal.SIGTERM) == Unavailable.exit_code
    held.start()
    assert errno_of(os.write, file, b"more") == errno.EIO


def test_directory_listing_continues(held) -> None:
    names = {f"{number:03}" + "x" * 200 for number in range(400)}
    for name in names:
        held.tree.write(name, b"")
    with os.scandir(held.path) as entries:
        first = next(entries).name
        held.crash()
        assert sorted([first, *(entry.name for entry in entries)]) == sorted(names)
