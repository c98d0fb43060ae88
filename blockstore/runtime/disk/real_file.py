"""The `DiskFile` implementation for a real file system, with group commit.

A file with pending writes is in the ready queue at most once, so one thread serves it at a time. That thread
takes all pending writes, joins adjacent ones into one `pwritev`, calls `fdatasync` once, and passes all
results to the loop together. Writes that arrive meanwhile form the next batch. (Several threads syncing one
file drop to a tenth of the rate; see docs/design.) Cached reads need no thread unless the disk is congested
(`cached_reads.py`).

The first failed write or sync is final for the handle: the kernel may have dropped the dirty pages, so a
later successful sync proves nothing (Rebello et al., ATC 2020).
"""

from __future__ import annotations

import errno
import os
import threading
import weakref
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Protocol

from blockstore.errors import (
    BlockStoreError,
    Corrupt,
    DiskFailed,
    NoSpace,
)
from blockstore.portability import (
    evict,
    read_cached,
    sync_data,
)
from blockstore.runtime.disk.cached_reads import SLOW_READ_SECONDS, ReadCongestion
from blockstore.runtime.disk.descriptors import SharedDescriptor, close_after_readers, close_quietly
from blockstore.runtime.disk.direct_io import IOV_MAX, DirectIo, slice_buffers
from blockstore.runtime.disk.fallocate import SCAN_BYTES, allocate_and_lengthen, read_nonzero_ranges, trim
from blockstore.runtime.disk.presence import DirectoryPresence, FilePresence
from blockstore.runtime.disk_latency import LatencySamples
from blockstore.runtime.interfaces import Buffer, FileWrite, Range
from blockstore.runtime.loop.inline_loop import InlineLoop
from blockstore.runtime.loop.thread_pool import ThreadPool

OnDone = Callable[[BlockStoreError | None], None]
Job = Callable[[], Callable[[], None]]
"""A function that runs in a worker thread and returns a callback to run in the event loop."""

PRESENCE_SECONDS = 0.01
"""How often busy writer threads look up the directory. After each lookup they compete for the GIL again."""

_COALESCE_WINDOW = 4


class FileHost(Protocol):
    """The parts of a `RealDisk` that its open files share."""

    presence: DirectoryPresence
    borrowed: InlineLoop | None
    mark_active: Callable[[], object]
    ready: ThreadPool[RealFile]
    direct: DirectIo
    sync_times: LatencySamples
    read_times: LatencySamples
    congestion: ReadCongestion

    @property
    def path(self) -> str: ...

    def check_present(self, max_age_seconds: float = 0.0) -> None: ...

    def free_bytes(self) -> int: ...

    def error_of(self, error: OSError, what: str) -> BlockStoreError: ...

    def queue_completions(self, calls: Iterable[Callable[[], None]]) -> None: ...

    def wake_loop(self) -> None: ...

    def run_completions(self) -> None: ...

    def submit_job(self, job: Job) -> None: ...

    def forward_job(self, job: Job) -> None: ...

    def submit_cached_read(self, job: Job) -> None: ...

    def submit_metadata_job(self, job: Job) -> None: ...


class RealFile:
    """A `DiskFile` on a real file system, created by `RealDisk.open`."""

    __slots__ = (
        "_allocating",
        "_busy",
        "_congestion",
        "_direct_fd",
        "_disk",
        "_error",
        "_fd",
        "_idle",
        "_lock",
        "_n_in_flight",
        "_name",
        "_no_wait",
        "_presence",
        "_queue",
        "_shared_fd",
        "_taken_bytes",
    )

    def __init__(self, disk: FileHost, name: str, fd: int) -> None:
        self._disk = disk
        self._name = name
        self._fd = fd
        self._shared_fd: SharedDescriptor | None = SharedDescriptor(fd)
        self._presence = FilePresence(disk.presence, f"{disk.path}/{name}", fd)
        self._direct_fd: int | None = None  # opened for the first large write
        self._queue: list[tuple[Sequence[FileWrite], OnDone]] = []
        self._lock = threading.Lock()
        self._idle = threading.Condition(self._lock)
        self._allocating = threading.Lock()
        self._busy = False  # in the ready queue, or being written by a thread
        self._n_in_flight = 0  # reads, allocations and trims in worker threads
        self._error: BlockStoreError | None = None
        self._no_wait = True
        self._congestion = disk.congestion
        self._taken_bytes = 0

    @property
    def name(self) -> str:
        return self._name

    @property
    def is_deleted(self) -> bool:
        """Whether the open file has been unlinked, moved or replaced."""
        return self._fd >= 0 and self._presence.is_gone()

    def submit(self, writes: Sequence[FileWrite], on_done: OnDone) -> None:
        """Queue writes for the next group commit, which reports to `on_done`."""
        self._disk.mark_active()
        with self._lock:
            self._queue.append((writes, on_done))
            if self._busy:
                return
            self._busy = True
        inline_loop = self._disk.borrowed
        if inline_loop is not None and inline_loop.is_borrowed:
            inline_loop.defer_job(self)
        else:
            self.hand_over()

    def hand_over(self) -> None:
        """Queue this file for a writer thread."""
        self._disk.ready.put(self)

    def run_inline(self) -> Callable[[], None]:
        """Write one batch in the requesting thread, and leave later writes to a writer thread."""
        if self._write_batch(0.0):
            self.hand_over()
        return self._disk.run_completions

    def serve(self) -> None:
        """Write one batch in a writer thread, and requeue the file if more writes have arrived."""
        has_more = self._write_batch(PRESENCE_SECONDS)
        self._disk.wake_loop()  # the loop can run as soon as this thread goes idle
        if has_more:
            self._disk.ready.requeue(self)

    def _write_batch(self, presence_seconds: float) -> bool:
        """Write and sync all pending writes. Return True if more arrived meanwhile."""
        with self._lock:
            batch, self._queue = self._queue, []
        if self._error is None:
            access = self._disk.sync_times.begin()
            try:
                for offset, buffers in _coalesce_writes(batch):
                    self._write_run(offset, buffers)
                sync_data(self._fd)
                self._disk.check_present(presence_seconds)
            except DiskFailed as error:
                self._error = error
            except OSError as error:
                self._error = self._disk.error_of(error, self._name)
            self._disk.sync_times.end(access, lambda: _n_bytes(batch))
        outcome = self._error
        # Queue the callbacks before another thread can write the file, so that completions stay in order.
        self._disk.queue_completions([partial(on_done, outcome) for _, on_done in batch])
        with self._lock:
            self._busy = has_more = bool(self._queue)
            if not has_more:
                self._idle.notify_all()
        return has_more

    def _write_run(self, offset: int, buffers: Sequence[Buffer]) -> None:
        """Write a contiguous run, using direct I/O for its full blocks if it is large enough."""
        direct, n_bytes = self._disk.direct, sum(map(len, buffers))
        if direct.should_use(n_bytes) and (fd := self._open_direct()) is not None:
            n_head = -offset % direct.block_bytes
            write_all(self._fd, offset, slice_buffers(buffers, 0, n_head))
            done = n_head + direct.write(fd, offset + n_head, slice_buffers(buffers, n_head, n_bytes))
            offset, buffers = offset + done, slice_buffers(buffers, done, n_bytes)
        write_all(self._fd, offset, buffers)

    def _open_direct(self) -> int | None:
        """Return the file's O_DIRECT descriptor, opened on first use, or None."""
        with self._lock:
            if self._direct_fd is None:
                fd = self._disk.direct.open(f"{self._disk.path}/{self._name}")
                if fd is None or _is_same_file(fd, self._fd):
                    self._direct_fd = fd
                else:  # The path may now lead to another store's file.
                    close_quietly(fd)
            return self._direct_fd

    def write(self, writes: Sequence[FileWrite]) -> None:
        """Write and sync in the calling thread; after a failure, all later writes fail."""
        if self._error is not None:
            raise self._error
        try:
            for write in writes:
                write_all(self._fd, write.offset, write.buffers)
            sync_data(self._fd)
        except OSError as error:
            self._error = self._disk.error_of(error, self._name)
            raise self._error from error
        self._disk.check_present()

    def drop_cache(self) -> None:
        """Advise the kernel to evict the file from the page cache."""
        evict(self._fd)

    def read_now(self, offset: int, into: memoryview) -> bool:
        """Fill `into` from the page cache without blocking, and return True on success."""
        if not self._no_wait or (self._congestion.until and self._congestion.is_current()):
            return False
        try:
            return read_cached(self._fd, into, offset) == len(into)
        except BlockingIOError:
            return False
        except OSError as error:
            if error.errno in (errno.EOPNOTSUPP, errno.EINVAL):
                self._no_wait = False  # unsupported on this file system, so use the reader threads
            return False  # `submit_read` will hit an EIO again and report it

    def peek(self, offset: int, length: int) -> bytes | None:
        """Return bytes from the page cache, or None. Another thread may close the file meanwhile."""
        shared = self._shared_fd
        if shared is None or not self._no_wait or self._congestion.until:
            return None
        data = bytearray(length)
        try:
            return bytes(data) if read_cached(shared.fd, data, offset) == length else None
        except OSError as error:
            if _is_from_signal_handler(error):
                raise
            return None

    def read(self, offset: int, into: memoryview) -> None:
        """Fill `into` from `offset`, raising `Corrupt` if the file is too short."""
        n_read = 0
        while n_read < len(into):
            try:
                n = os.preadv(self._fd, (into[n_read:],), offset + n_read)
            except OSError as error:
                raise self._disk.error_of(error, self._name) from error
            if n == 0:
                raise Corrupt(
                    f"{self._disk.path}/{self._name}", f"the file ends before byte {offset + len(into)}"
                )
            n_read += n

    def allocate(self, ranges: Sequence[Range]) -> None:
        """Preallocate disk space for the byte ranges, and durably lengthen the file if they exceed it."""
        n_bytes = sum(end - start for start, end in ranges)
        # Check first: a failing preallocation briefly fills the disk. Allocated blocks need no new space.
        if n_bytes > self._disk.free_bytes() and n_bytes > self.allocated_bytes():
            raise NoSpace(self._disk.path)
        try:
            with self._allocating:
                allocate_and_lengthen(self._fd, f"{self._disk.path}/{self._name}", ranges)
        except OSError as error:
            raise self._disk.error_of(error, self._name) from error

    def trim(self, ranges: Sequence[Range]) -> None:
        """Punch holes in the byte ranges to free their disk space."""
        for start, end in ranges:
            trim(self._fd, start, end)

    def wipe(self, start: int) -> None:
        """Durably overwrite the nonzero bytes from `start` on."""
        if writes := self._plan_wipe(start):
            self.write(writes)

    def _plan_wipe(self, start: int) -> list[FileWrite]:
        zeros = memoryview(bytes(SCAN_BYTES))
        try:
            return [FileWrite(at, (zeros[: end - at],)) for at, end in read_nonzero_ranges(self._fd, start)]
        except OSError as error:
            raise self._disk.error_of(error, self._name) from error

    def allocated_bytes(self) -> int:
        """Return the disk space that the file occupies, or the last value if it cannot be queried."""
        if self._fd >= 0:
            with suppress(OSError):
                self._taken_bytes = os.fstat(self._fd).st_blocks * 512
        return self._taken_bytes

    def submit_allocate(self, ranges: Sequence[Range], on_done: OnDone) -> None:
        """Queue `allocate` as a metadata job and report its result to `on_done`."""
        self._submit_change(partial(self.allocate, ranges), on_done)

    def submit_wipe(self, start: int, on_done: OnDone) -> None:
        """Queue a wipe as a metadata job. It always syncs, which makes earlier trims durable."""
        self._submit_change(lambda: self.write(self._plan_wipe(start)), on_done)

    def _submit_change(self, change: Callable[[], None], on_done: OnDone) -> None:
        def work() -> Callable[[], None]:
            try:
                change()
            except BlockStoreError as error:
                return partial(on_done, error)
            return partial(on_done, None)

        self._submit(work, self._disk.submit_metadata_job)

    def submit_trim(self, ranges: Sequence[Range], on_done: Callable[[], None]) -> None:
        """Queue `trim` as a metadata job and call `on_done` afterwards."""

        def work() -> Callable[[], None]:
            self.trim(ranges)
            return on_done

        self._submit(work, self._disk.submit_metadata_job)

    def _read_stored(self, offset: int, into: memoryview) -> None:
        """Read from the device, bypassing the page cache."""
        if self.is_deleted:
            raise Corrupt(f"{self._disk.path}/{self._name}", "the file was deleted or replaced while open")
        fd = self._open_direct()
        try:
            n_read = 0 if fd is None else self._disk.direct.read(fd, offset, into)
        except OSError as error:
            raise self._disk.error_of(error, self._name) from error
        if n_read < len(into):  # no direct I/O, or the file is too short, which `read` reports
            offset, into = offset + n_read, into[n_read:]
            evict(self._fd, offset, len(into))
            self.read(offset, into)

    def submit_read(self, offset: int, into: memoryview, on_done: OnDone) -> None:
        """Queue a read on a reader thread and report its result to `on_done`."""
        job = partial(self._time_read, self.read, offset, into, on_done)
        if self._congestion.until and self._congestion.is_current():
            self._submit(partial(self._try_cache, offset, into, on_done, job), self._disk.submit_cached_read)
        else:
            self._submit(job, self._disk.submit_job)

    def submit_read_stored(self, offset: int, into: memoryview, on_done: OnDone) -> None:
        """Queue a read of the bytes on the disk itself rather than in the page cache."""
        self._submit(
            partial(self._time_read, self._read_stored, offset, into, on_done), self._disk.submit_job
        )

    def _try_cache(self, offset: int, into: memoryview, on_done: OnDone, on_miss: Job) -> Callable[[], None]:
        """Read from the page cache, so that a hit does not queue behind the slow reads."""
        with suppress(OSError):
            if read_cached(self._fd, into, offset) == len(into):
                return partial(on_done, None)
        self._submit(on_miss, self._disk.forward_job)
        return lambda: None

    def _time_read(
        self, read: Callable[[int, memoryview], None], offset: int, into: memoryview, on_done: OnDone
    ) -> Callable[[], None]:
        """Call `read` and record its latency."""
        access = self._disk.read_times.begin()
        try:
            read(offset, into)
        except BlockStoreError as error:
            return partial(on_done, error)
        finally:
            if self._disk.read_times.end(access, into.__len__) > SLOW_READ_SECONDS:
                self._congestion.on_slow_read()
        return partial(on_done, None)

    def _submit(self, work: Job, submit: Callable[[Job], None]) -> None:
        """Submit `work`, and keep the file open until it has finished."""

        def job() -> Callable[[], None]:
            callback = work()
            with self._lock:
                self._n_in_flight -= 1
                self._idle.notify_all()
            return callback

        with self._lock:
            self._n_in_flight += 1
        submit(job)

    def close(self) -> None:
        """Wait for pending I/O, then close the file's descriptors."""
        with self._lock:
            while self._busy or self._n_in_flight:
                self._idle.wait()
            if self._shared_fd is None:
                return
            self.allocated_bytes()  # cache the size for callbacks that run after the close
            fd, self._fd = self._fd, -1
            shared, self._shared_fd = weakref.ref(self._shared_fd), None
            direct_fd, self._direct_fd = self._direct_fd, None
            self._error = self._error or DiskFailed(f"{self._disk.path} ({self._name})", "closed")
        close_after_readers(fd, shared)
        if direct_fd is not None:
            close_quietly(direct_fd)


def _is_from_signal_handler(error: OSError) -> bool:
    """Return True if a frame below `read_cached` raised the error, such as an alarm's `TimeoutError`."""
    traceback = error.__traceback__
    while traceback is not None and traceback.tb_next is not None:
        traceback = traceback.tb_next
    return traceback is not None and traceback.tb_frame.f_code is not read_cached.__code__


def _is_same_file(fd: int, other_fd: int) -> bool:
    """Return True if both descriptors are known to refer to one file."""
    try:
        return os.path.sameopenfile(fd, other_fd)
    except OSError:
        return False


def _coalesce_writes(batch: list[tuple[Sequence[FileWrite], OnDone]]) -> list[tuple[int, list[Buffer]]]:
    """Coalesce adjacent writes of a batch into runs of (offset, buffers).

    For example, 64 appends become one run of records and one of data. A write extends an earlier run only if
    it overlaps no later run, so overlapping writes keep their order.
    """
    runs = list[tuple[int, list[Buffer]]]()
    ends = list[int]()
    for writes, _ in batch:
        for write in writes:
            start = write.offset
            end = start + sum(map(len, write.buffers))
            # Only a write that starts at the end of a recent run needs the search.
            index = len(runs) - 1 if start in ends[-_COALESCE_WINDOW:] else -1
            while index >= 0 and ends[index] != start:
                index = -1 if runs[index][0] < end and start < ends[index] else index - 1
            if index >= 0:
                runs[index][1].extend(write.buffers)
                ends[index] = end
            else:
                runs.append((start, list(write.buffers)))
                ends.append(end)
    return runs


def _n_bytes(batch: list[tuple[Sequence[FileWrite], OnDone]]) -> int:
    """Return the total size of the writes in a batch."""
    return sum(len(buffer) for writes, _ in batch for write in writes for buffer in write.buffers)


def write_all(fd: int, offset: int, buffers: Sequence[Buffer]) -> None:
    """Write all buffers at `offset`, continuing after short writes."""
    for first in range(0, len(buffers), IOV_MAX):
        group = buffers[first : first + IOV_MAX]
        expected = sum(map(len, group))
        n = os.pwritev(fd, group, offset)
        while n < expected:  # a signal or a full disk caused a short write; the next call reports any error
            rest = memoryview(b"".join(group))[n:]
            n += os.pwrite(fd, rest, offset + n)
        offset += expected
