"""A lock on a directory for either one writing process or many reading processes.

It uses `flock(2)` on the file `lock`. The lock belongs to the open file, so it is released however the
process exits, and one process cannot take the write lock twice. A stopped process keeps its lock.

A holder shows that it is starting or closing with an open file description lock (fcntl(2)) on one byte of the
same file. Other processes can test that lock without taking it, also from another container. A mount
announces itself in the same way, on the byte that belongs to its tree.
"""

from __future__ import annotations

import fcntl
import os
import struct
from collections.abc import Callable, Generator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from types import TracebackType
from typing import Self

from blockstore.errors import BlockStoreError, NotFound, StoreLocked, of_store_file
from blockstore.portability import HAS_BYTE_LOCKS
from blockstore.runtime.disk.descriptors import close_quietly
from blockstore.runtime.file_creation import open_or_create
from blockstore.runtime.machine.fork_safety import cancel_close_on_fork, close_on_fork, no_forks

LOCK_NAME = "lock"

_STARTING_OFFSET = 4096
_MOUNTS_OFFSET = 8192
_RANGE_LOCK = struct.Struct("hhqqi0q")  # struct flock


class DirectoryLock:
    """A held directory lock. As a context manager, it releases the lock on exit."""

    def __init__(
        self, directory: Path, flags: int, kind: int, open_file: Callable[[Path, int], int] = os.open
    ) -> None:
        with no_forks:
            self._fd = _open(directory, flags, open_file)
            close_on_fork(self, self.release)  # closing an inherited descriptor does not unlock
        try:
            fcntl.flock(self._fd, kind | fcntl.LOCK_NB)
        except BlockingIOError as error:
            holder = _find_holder(self._fd)
            self.release()
            raise StoreLocked(str(directory), holder) from error
        except OSError as error:
            self.release()
            raise of_store_file(error, str(directory)) from error

    @classmethod
    def take(cls, directory: Path) -> DirectoryLock:
        """Take the exclusive lock without waiting.

        Raises:
            StoreLocked: The lock is held. The error names the holder.
            NotFound: The directory does not exist.
        """
        lock = cls(directory, os.O_RDWR, fcntl.LOCK_EX, open_or_create)
        try:
            # Truncating to zero first would free and reallocate the file's block at every open.
            os.ftruncate(lock._fd, os.pwrite(lock._fd, f"{os.getpid()}\n".encode(), 0))
        except OSError as error:
            lock.release()
            raise of_store_file(error, str(directory)) from error
        return lock

    @classmethod
    def share(cls, directory: Path) -> DirectoryLock:
        """Take a shared lock without waiting and without modifying the directory.

        Raises:
            StoreLocked: A writer holds the lock.
            NotFound: The directory or its lock file does not exist.
        """
        return cls(directory, os.O_RDONLY, fcntl.LOCK_SH)

    def borrowed(self) -> DirectoryLock:
        """Return a non-owning handle, whose `release` leaves this lock held."""
        handle = object.__new__(DirectoryLock)
        handle._fd = -1
        return handle

    def set_starting(self, is_starting: bool) -> None:
        """Show or stop showing other processes that the holder will soon serve them."""
        _request_byte_lock(
            self._fd, _STARTING_OFFSET, "F_OFD_SETLK", fcntl.F_WRLCK if is_starting else fcntl.F_UNLCK
        )

    def set_closing(self) -> None:
        """Have other processes wait for the release, as they wait for a holder that is starting."""
        if self._fd >= 0:  # A forked child has released its copy.
            self.set_starting(True)

    def release(self) -> None:
        """Release the lock. Repeated calls do nothing."""
        cancel_close_on_fork(self)
        fd, self._fd = self._fd, -1
        if fd >= 0:
            close_quietly(fd)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.release()


def find_holder(directory: Path) -> int:
    """Return the PID of the lock's current or last holder, or 0 if it is unknown."""
    return _inspect_lock(directory, _find_holder)


def read_last_writer(directory: Path) -> int:
    """Return the PID that the last exclusive holder recorded, or 0. This is cheap enough for polling."""
    return _inspect_lock(directory, _read_writer)


def _inspect_lock(directory: Path, read_pid: Callable[[int], int]) -> int:
    try:
        fd = _open(directory, os.O_RDONLY)
    except BlockStoreError:
        return 0
    try:
        return read_pid(fd)
    finally:
        os.close(fd)


def is_holder_starting(directory: Path) -> bool:
    """Return True if a live process holds the lock and has announced that it is starting or closing."""
    return _is_byte_locked(directory, _STARTING_OFFSET)


@contextmanager
def announce_mount(directory: Path, volume: int) -> Generator[None]:
    """Show later holders of the lock that this process caches the names of a tree."""
    with ExitStack() as stack:
        with suppress(NotFound):  # A read-only copy may lack the file.
            stack.callback(os.close, fd := _open(directory, os.O_RDONLY))
            _request_byte_lock(fd, _MOUNTS_OFFSET + volume, "F_OFD_SETLK", fcntl.F_RDLCK)
        yield


def is_mount_announced(directory: Path, volume: int) -> bool:
    return _is_byte_locked(directory, _MOUNTS_OFFSET + volume)


def _is_byte_locked(directory: Path, offset: int) -> bool:
    try:
        fd = _open(directory, os.O_RDONLY)
    except BlockStoreError:
        return False
    try:
        return _request_byte_lock(fd, offset, "F_OFD_GETLK", fcntl.F_WRLCK) != fcntl.F_UNLCK
    finally:
        os.close(fd)


def _request_byte_lock(fd: int, offset: int, command: str, kind: int) -> int:
    """Run an fcntl command and return the resulting lock type, or F_UNLCK if the system lacks such locks."""
    if HAS_BYTE_LOCKS and hasattr(fcntl, command):
        request = _RANGE_LOCK.pack(kind, os.SEEK_SET, offset, 1, 0)
        with suppress(OSError):
            return int(_RANGE_LOCK.unpack(fcntl.fcntl(fd, getattr(fcntl, command), request))[0])
    return fcntl.F_UNLCK


def _open(directory: Path, flags: int, open_file: Callable[[Path, int], int] = os.open) -> int:
    """Open the directory's lock file and return its descriptor."""
    try:
        return open_file(directory / LOCK_NAME, flags | os.O_CLOEXEC)
    except FileNotFoundError as error:
        raise NotFound(f"directory {directory}") from error
    except OSError as error:
        raise of_store_file(error, str(directory)) from error


def _find_holder(fd: int) -> int:
    """Look up the holder in /proc/locks, then in the lock file, where only writers record their PID."""
    stat_result = os.fstat(fd)
    file_id = f"{os.major(stat_result.st_dev):02x}:{os.minor(stat_result.st_dev):02x}:{stat_result.st_ino}"
    try:
        with open("/proc/locks") as locks:
            for line in locks:
                fields = line.split()
                if fields[1] == "FLOCK" and fields[5] == file_id and int(fields[4]) > 0:
                    return int(fields[4])
    except OSError, ValueError, IndexError:
        pass
    return _read_writer(fd)


def _read_writer(fd: int) -> int:
    written = os.pread(fd, 32, 0).decode("ascii", "replace").strip()
    return int(written) if written.isdigit() else 0
