"""Programs that use the NFS client while a second mount changes the tree, as another machine would.

`other` is the program's directory in that mount. No program waits or retries after a change, and none uses
the exported mount directly, because opening a file there would refresh the server's caches.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import os
from collections.abc import Callable
from functools import partial
from pathlib import Path

from tests.system.nfs.clients import CONTENT, TRANSFER_BYTES, WRITE_AND_WAIT, Pause, Program

FILE = "a/b/file"
LARGE_BYTES = 2 << 20
"""A mount stores only the written ranges of a file of this size, and a small file in full."""
ROUNDS = 4


def overwrite(path: Path, offset: int, data: bytes) -> None:
    with open(path, "r+b", buffering=0) as file:
        os.pwrite(file.fileno(), data, offset)


def read_start(path: Path) -> bytes:
    with open(path, "rb", buffering=0) as file:
        return os.pread(file.fileno(), len(CONTENT), 0)


def read_after_close(remote: Path, other: Path, pause: Pause) -> None:
    """Every version has the same size and modification time, so only the change time tells them apart."""
    with open(remote / FILE, "rb"):  # so that nfsd does not open the file again
        for number in range(ROUNDS):
            (remote / FILE).read_bytes()
            content = bytes([number]) * len(CONTENT)
            with open(other / FILE, "r+b", buffering=0) as file:
                file.write(content)
                os.utime(file.fileno(), (1, 1))
            assert (remote / FILE).read_bytes() == content, f"Version {number} is not visible."
    for content in (CONTENT * 2, b"short", b"SHORT"):
        (other / FILE).write_bytes(content)
        assert (remote / FILE).read_bytes() == content


def read_replaced_file(remote: Path, other: Path, pause: Pause) -> None:
    for number in range(ROUNDS):
        content = bytes([number]) * len(CONTENT)
        (other / "new").write_bytes(content)
        (remote / FILE).read_bytes()  # nfsd keeps the file open for a while
        os.rename(other / "new", other / FILE)
        assert (remote / FILE).read_bytes() == content, f"Version {number} is not visible."


def list_changed_directory(remote: Path, other: Path, pause: Pause) -> None:
    assert os.listdir(remote) == ["a"]
    assert not (remote / "file").exists()
    (other / "file").write_bytes(CONTENT)
    (other / "directory").mkdir()
    assert sorted(os.listdir(remote)) == ["a", "directory", "file"]
    assert (remote / "file").read_bytes() == CONTENT
    os.rename(other / "file", other / "renamed")
    assert sorted(os.listdir(remote)) == ["a", "directory", "renamed"]
    (other / "renamed").unlink()
    (other / "directory").rmdir()
    assert os.listdir(remote) == ["a"]
    assert not (remote / "renamed").exists()


def write_other_range(n_bytes: int, remote: Path, other: Path, pause: Pause) -> None:
    """The other mount stores its write while the server still buffers that of the NFS client."""
    os.truncate(other / FILE, n_bytes)
    ours, theirs = b"n" * TRANSFER_BYTES, b"o" * TRANSFER_BYTES
    with open(remote / FILE, "r+b", buffering=0) as file:
        assert os.pread(file.fileno(), len(CONTENT), 0) == CONTENT
        file.write(ours)
        zero = ctypes.c_int64(0)
        assert ctypes.CDLL(None).sync_file_range(file.fileno(), zero, zero, WRITE_AND_WAIT) == 0
        overwrite(other / FILE, len(ours), theirs)
    expected = ours + theirs + CONTENT[len(ours + theirs) :]
    assert read_start(other / FILE) == expected, "A write is lost."
    assert read_start(remote / FILE) == expected, "The NFS client does not see the other write."


def lock_in_turns(remote: Path, other: Path, pause: Pause) -> None:
    """Each side excludes the other from its range only, and reads what the previous holder wrote."""
    with open(remote / FILE, "r+b", buffering=0) as nfs, open(other / FILE, "r+b", buffering=0) as mount:
        expected = CONTENT[:1]
        for number, (holder, rival) in enumerate(2 * [(nfs, mount), (mount, nfs)]):
            fcntl.lockf(holder, fcntl.LOCK_EX | fcntl.LOCK_NB, 10)
            assert os.pread(holder.fileno(), 1, 0) == expected
            expected = bytes([number])
            os.pwrite(holder.fileno(), expected, 0)
            _check_fails(errno.EAGAIN, partial(fcntl.lockf, rival, fcntl.LOCK_SH | fcntl.LOCK_NB, 10))
            fcntl.lockf(rival, fcntl.LOCK_EX | fcntl.LOCK_NB, 10, 10)
            fcntl.lockf(rival, fcntl.LOCK_UN)
            fcntl.lockf(holder, fcntl.LOCK_UN)


def use_moved_file(remote: Path, other: Path, pause: Pause) -> None:
    with open(remote / FILE, "r+b", buffering=0) as file:
        os.rename(other / FILE, other / "moved")
        (other / FILE).write_bytes(b"another file")
        pause()
        assert file.read() == CONTENT
        file.write(CONTENT)
    assert (other / "moved").read_bytes() == 2 * CONTENT
    assert (other / FILE).read_bytes() == b"another file"


def stay_in_moved_directory(remote: Path, other: Path, pause: Pause) -> None:
    os.chdir(remote / "a/b")
    os.rename(other / "a/b", other / "moved")
    (other / "a/b").mkdir()
    pause()
    assert os.listdir() == ["file"]
    assert Path("file").read_bytes() == CONTENT
    Path("new").write_bytes(CONTENT)
    assert (other / "moved/new").read_bytes() == CONTENT
    assert not os.listdir(other / "a/b")


def use_deleted_file(remote: Path, other: Path, pause: Pause) -> None:
    """Direct I/O sends each call to the server, before and after the server forgets the file."""
    descriptor = os.open(remote / FILE, os.O_RDWR | os.O_DIRECT)
    assert os.pread(descriptor, 10, 0) == CONTENT[:10]
    (other / FILE).unlink()
    (other / FILE).write_bytes(b"another file")
    for wait in (pause, lambda: None):
        _check_fails(errno.ESTALE, partial(os.pread, descriptor, 10, 0))
        _check_fails(errno.ESTALE, partial(os.pwrite, descriptor, b"lost", 0))
        wait()
    assert (other / FILE).read_bytes() == (remote / FILE).read_bytes() == b"another file"


def _check_fails(code: int, call: Callable[[], object]) -> None:
    try:
        outcome = call()
    except OSError as error:
        if error.errno != code:
            raise
    else:
        raise AssertionError(f"The call returned {outcome!r} instead of {errno.errorcode[code]}.")


IMMEDIATE: dict[str, Program] = {
    "close-to-open": read_after_close,
    "replaced-file": read_replaced_file,
    "listing": list_changed_directory,
    "ranges-of-small-file": partial(write_other_range, len(CONTENT)),
    "ranges-of-large-file": partial(write_other_range, LARGE_BYTES),
    "lock": lock_in_turns,
}
"""Programs that do not pause."""
PAUSING: dict[str, Program] = {
    "moved-file": use_moved_file,
    "moved-working-directory": stay_in_moved_directory,
    "deleted-file": use_deleted_file,
}
"""Programs that pause while the server drops its caches."""


def create_files(directory: Path) -> None:
    """Create the directory of each program."""
    for name in IMMEDIATE | PAUSING:
        (directory / name / FILE).parent.mkdir(parents=True)
        (directory / name / FILE).write_bytes(CONTENT)
