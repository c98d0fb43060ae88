"""Programs that use the NFS client while the server is disrupted.

Each runs in its own process, and in its own directory so that it keeps no inode of another in the server's
cache. It calls `pause` when it is ready for the disruption, and that call returns when the server is back.
`local` is the same directory in the server's mount, where the client's cache cannot hide a lost write.
"""

from __future__ import annotations

import ctypes
import fcntl
import os
import random
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from tests.system.nfs.server import SNAPSHOT

Pause = Callable[[], None]
Program = Callable[[Path, Path, Pause], str | None]
"""A program may return a remark for the report."""

TRANSFER_BYTES = 4096
"""The mounts' `rsize` and `wsize`. Small transfers make small listings and writes take several requests."""
CONTENT = random.Random(0).randbytes(5 * TRANSFER_BYTES)
NAMES = [f"{number:03}-{'x' * 100}" for number in range(150)]
WRITE_AND_WAIT = 7  # the flags of sync_file_range(2)


def read_open_file(path: str, remote: Path, local: Path, pause: Pause) -> None:
    with open(remote / path, "rb", buffering=0) as file:
        number = os.fstat(file.fileno()).st_ino
        pause()
        assert file.read() == CONTENT
        assert os.fstat(file.fileno()).st_ino == number == (local / path).stat().st_ino


def stay_in_directory(path: str, remote: Path, local: Path, pause: Pause) -> None:
    os.chdir(remote / path)
    pause()
    assert os.listdir() == ["file"]
    assert Path("file").read_bytes() == CONTENT
    assert Path.cwd() == remote / path


def write_open_file(remote: Path, local: Path, pause: Pause) -> None:
    """Everything was synced before the disruption, so no call may fail."""
    (remote / "closed").write_bytes(CONTENT)
    with open(remote / "new", "wb", buffering=0) as file:
        file.write(CONTENT)
        os.fsync(file.fileno())
        os.rename(remote / "new", remote / "a/renamed")
        pause()
        file.write(CONTENT)
    assert (local / "closed").read_bytes() == CONTENT
    assert (local / "a/renamed").read_bytes() == 2 * CONTENT


def hold_lock(remote: Path, local: Path, pause: Pause) -> None:
    with open(remote / "a/b/file", "r+b", buffering=0) as file:
        fcntl.lockf(file, fcntl.LOCK_EX)
        pause()
        file.write(b"locked")
        os.fsync(file.fileno())
        with open(local / "a/b/file", "r+b") as other, suppress(BlockingIOError):
            assert other.read(6) == b"locked"
            fcntl.lockf(other, fcntl.LOCK_EX | fcntl.LOCK_NB)
            raise AssertionError("The lock was lost.")


def list_while_removing(remote: Path, local: Path, pause: Pause) -> None:
    """Remove the names of the first page, including that of its cookie, before asking for the second."""
    descriptor, libc = os.open(remote / "many", os.O_DIRECTORY), ctypes.CDLL(None, use_errno=True)
    buffer, listed = ctypes.create_string_buffer(TRANSFER_BYTES), []
    while length := libc.getdents64(descriptor, buffer, len(buffer)):
        assert length > 0, os.strerror(ctypes.get_errno())
        is_first = not listed
        listed += [name for name in NAMES if name.encode() in buffer.raw[:length]]
        if is_first:
            for name in listed:
                os.unlink(name, dir_fd=descriptor)
            remaining = NAMES[len(listed) :]
            pause()
    assert listed == NAMES, f"{len(listed)} names were listed, {len(set(listed))} of them distinct."
    assert sorted(os.listdir(local / "many")) == remaining


def leave_writes_unstable(remote: Path, local: Path, pause: Pause) -> str | None:
    """Send writes without COMMIT. The server may lose them, but then fsync must resend them or fail."""
    descriptor = os.open(remote / "a/b/file", os.O_WRONLY)
    os.write(descriptor, CONTENT[::-1])
    zero = ctypes.c_int64(0)
    assert ctypes.CDLL(None).sync_file_range(descriptor, zero, zero, WRITE_AND_WAIT) == 0
    pause()
    try:
        os.fsync(descriptor)
    except OSError as error:
        return f"fsync reported {error.strerror}"
    assert (local / "a/b/file").read_bytes() == CONTENT[::-1], "fsync succeeded, but the writes are lost."
    return None


def write_continuously(remote: Path, local: Path, pause: Pause) -> str:
    """Have requests in flight at the disruption. They may fail, but what succeeded must be stored."""
    stored, errors = [], []
    has_stored, is_over = threading.Event(), threading.Event()

    def write_files() -> None:
        while not is_over.is_set():
            name = str(len(stored) + len(errors))
            try:
                (remote / name).write_bytes(CONTENT)
            except OSError as error:
                errors.append(error.strerror)
                is_over.wait(1)
            else:
                stored.append(name)
                has_stored.set()

    writer = threading.Thread(target=write_files)
    writer.start()
    has_stored.wait()
    pause()
    is_over.set()
    writer.join()
    (remote / "last").write_bytes(CONTENT)
    for name in [*stored, "last"]:
        assert (local / name).read_bytes() == CONTENT, f"File {name} was closed successfully, but is damaged."
    return f"{len(stored)} files stored, {len(errors)} failed {sorted(set(errors))}"


IDLE: dict[str, Program] = {
    "open-file": partial(read_open_file, "a/b/file"),
    "open-file-in-snapshot": partial(read_open_file, f".snapshots/{SNAPSHOT}/a/b/file"),
    "working-directory": partial(stay_in_directory, "a/b"),
    "working-directory-in-snapshot": partial(stay_in_directory, f"a/.snapshots/{SNAPSHOT}/b"),
    "synced-writes": write_open_file,
    "lock": hold_lock,
    "listing": list_while_removing,
}
"""Programs that have nothing in flight at the disruption."""
BUSY: dict[str, Program] = {"continuous-writes": write_continuously, "unstable-writes": leave_writes_unstable}
"""Programs that start in this order immediately before the disruption."""


def create_files(directory: Path) -> None:
    """Create the directory of each program."""
    for name in IDLE | BUSY:
        (directory / name / "a/b").mkdir(parents=True)
        (directory / name / "a/b/file").write_bytes(CONTENT)
    (directory / "listing/many").mkdir()
    for name in NAMES:
        (directory / "listing/many" / name).touch()
