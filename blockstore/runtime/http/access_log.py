"""Writing the access log without ever delaying a request.

The event loop only appends to a bounded queue, which a thread writes in batches. Lines that do not fit in the
queue or cannot be written are dropped and counted. Another thread reports them, because the writer may be
stuck, and standard error may be stuck with it.
"""

from __future__ import annotations

import fcntl
import logging
import mmap
import os
import select
import stat
import tempfile
import threading
from collections.abc import AsyncGenerator, Generator
from contextlib import asynccontextmanager, contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import msgspec
import trio

from blockstore.errors import NO_SPACE, InvalidRequest, of_path
from blockstore.ids import MiB
from blockstore.runtime.http.request_record import LoggedRequest, encode_record

QUEUE_BYTES_MAX = 8 * MiB
"""About 30,000 lines. A queue below this size accepts a line of any length."""
BATCH_SECONDS = 0.1
REPORT_SECONDS: Final = 10.0
STOP_SECONDS = 10.0
"""How long a stopping process waits for the destination."""
_STANDARD_OUTPUT: Final = 1

log = logging.getLogger("blockstore.http")


class LogDestination:
    """A file or standard output. Create it before forking, so that the workers share its lock."""

    def __init__(self, path: Path | None) -> None:
        """Open the file at `path`, or use standard output for None. A full file system is not an error."""
        self._path, self._fd = path, _STANDARD_OUTPUT if path is None else -1
        # A write to a pipe is atomic only up to 4 KiB. The kernel releases a dead worker's lock.
        self._lock_file = tempfile.TemporaryFile()  # noqa: SIM115
        self._is_mid_line = mmap.mmap(-1, 1)  # shared by the workers
        try:
            self._reopen_if_rotated()
        except OSError as error:
            if error.errno not in NO_SPACE:
                self.close()
                raise of_path(error, str(path)) from None
        except InvalidRequest:
            self.close()
            raise

    def close(self) -> None:
        """Release the file and the lock."""
        self._lock_file.close()
        if self._path is not None and self._fd >= 0:
            os.close(self._fd)
        self._fd = -1

    def write(self, lines: bytes) -> tuple[int, str]:
        """Append lines, and return how many bytes were written and why the rest was not. This may block."""
        rest = memoryview(lines)
        try:
            with self._locked():
                self._reopen_if_rotated()
                if self._is_mid_line[0]:
                    self._write_some(memoryview(b"\n"))
                self._is_mid_line[0] = True  # It stays set if this process is killed.
                try:
                    while rest:
                        rest = rest[self._write_some(rest) :]
                finally:
                    n_written = len(lines) - len(rest)
                    self._is_mid_line[0] = n_written > 0 and not lines.endswith(b"\n", 0, n_written)
        except (OSError, ValueError) as error:
            return len(lines) - len(rest), str(error)
        return len(lines), ""

    @contextmanager
    def _locked(self) -> Generator[None]:
        fcntl.lockf(self._lock_file, fcntl.LOCK_EX)
        try:
            yield
        finally:
            fcntl.lockf(self._lock_file, fcntl.LOCK_UN)

    def _write_some(self, data: memoryview) -> int:
        while True:
            try:
                return os.write(self._fd, data)
            except BlockingIOError:
                poll = select.poll()
                poll.register(self._fd, select.POLLOUT)
                poll.poll()

    def _reopen_if_rotated(self) -> None:
        """Open the path unless it still names the open file."""
        if self._path is None:
            return
        with suppress(FileNotFoundError):
            if self._fd >= 0 and os.path.samestat(self._path.stat(), os.fstat(self._fd)):
                return
        previous, self._fd = self._fd, _open_private(self._path)
        if previous >= 0:
            os.close(previous)
        self._is_mid_line[0] = _ends_mid_line(self._path)


def _open_private(path: Path) -> int:
    """Open a file for appending, and make it private to this user. Pipes and devices keep their mode."""
    fd = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_NONBLOCK, 0o600)
    try:
        status = os.fstat(fd)
        if stat.S_ISREG(status.st_mode):
            if status.st_uid != os.geteuid():
                raise InvalidRequest(
                    f"The access log {path} belongs to another user. Change its owner or the path."
                )
            if status.st_mode & 0o077:
                os.fchmod(fd, 0o600)
    except BaseException:
        os.close(fd)
        raise
    return fd


def _ends_mid_line(path: Path) -> bool:
    """Return True if a crash or a full disk has left an incomplete last line."""
    with suppress(OSError):
        if path.is_file():
            with path.open("rb") as file:
                file.seek(-1, os.SEEK_END)
                return file.read(1) != b"\n"
    return False


class AccessLog:
    """One process's queue of lines, and the threads that write it."""

    def __init__(self, destination: LogDestination) -> None:
        self._destination = destination
        self._mutex = threading.Lock()  # never held during I/O
        self._queue: list[bytes] = []
        self._queued_bytes = self._n_writing = self._n_unreported = self._n_unmarked = 0
        self._drop_reason = ""
        self._has_lines, self._has_drops = threading.Event(), threading.Event()
        self._is_stopping, self._is_stopped = threading.Event(), threading.Event()
        self._writer = threading.Thread(target=self._write_batches, name="access log", daemon=True)
        self._reporter = threading.Thread(target=self._report_drops, name="access log drops", daemon=True)
        self._writer.start()
        self._reporter.start()

    def add(self, service: str, record: LoggedRequest) -> None:
        """Queue the line of a finished request, or drop it if the queue is full."""
        record.service = service
        line = encode_record(record)
        with self._mutex:
            if self._queued_bytes >= QUEUE_BYTES_MAX:
                self._count_drops(1, "The destination is too slow.")
                return
            if not self._queue:
                self._has_lines.set()
            self._queue.append(line)
            self._queued_bytes += len(line)

    def stop(self) -> None:
        """Write the queued lines. After `STOP_SECONDS`, report them as dropped instead."""
        self._is_stopping.set()
        self._has_lines.set()
        self._writer.join(STOP_SECONDS)
        with self._mutex:
            if n_left := len(self._queue) + self._n_writing:
                self._count_drops(n_left, "The destination did not respond before the gateway stopped.")
            self._is_stopped.set()
            self._has_drops.set()
        self._reporter.join(STOP_SECONDS)

    def _count_drops(self, n_lines: int, reason: str) -> None:
        self._n_unreported += n_lines
        self._n_unmarked += n_lines
        self._drop_reason = reason
        self._has_drops.set()

    def _write_batches(self) -> None:
        is_last = False
        while not is_last:
            self._has_lines.wait()
            self._is_stopping.wait(BATCH_SECONDS)
            with self._mutex:
                self._has_lines.clear()
                is_last = self._is_stopping.is_set()
                lines, self._n_writing = b"".join(self._queue), len(self._queue)
                self._queue, self._queued_bytes = [], 0
            n_written, reason = self._destination.write(lines) if lines else (0, "")
            with self._mutex:
                self._n_writing = 0
                if n_written < len(lines):
                    self._count_drops(lines.count(b"\n", n_written), reason)
            self._mark_gap()

    def _mark_gap(self) -> None:
        """Record in the log itself how many lines it lacks."""
        if n_lines := self._n_unmarked:
            line = msgspec.json.encode({"time": datetime.now(UTC), "dropped": n_lines}) + b"\n"
            if self._destination.write(line)[0] >= len(line) - 1:  # The next write adds a missing newline.
                with self._mutex:
                    self._n_unmarked -= n_lines

    def _report_drops(self) -> None:
        is_last = False
        while not is_last:
            self._has_drops.wait()
            with self._mutex:
                self._has_drops.clear()
                is_last = self._is_stopped.is_set()
                n_lines, self._n_unreported = self._n_unreported, 0
            if n_lines:
                log.warning("access_log_lines_dropped count=%d why=%r", n_lines, self._drop_reason)
            self._is_stopped.wait(REPORT_SECONDS)


@asynccontextmanager
async def open_access_log(destination: LogDestination) -> AsyncGenerator[AccessLog]:
    """Accept records until the block exits, and then write those that are still queued."""
    access_log = AccessLog(destination)
    try:
        yield access_log
    finally:
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(access_log.stop)
