"""Buffering of upload bodies into pieces for the store, within a shared memory budget.

Each upload may buffer `PIECE_BYTES_MIN`. Its piece grows to `PIECE_BYTES_MAX` while the shared budget lasts;
otherwise the upload writes what it has. Slow clients therefore make pieces smaller but block no other upload.
Uploads wait, without reading, only when `UPLOADS_MAX` large ones are already in progress.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from typing import Final, Protocol

import trio

from blockstore.chunk.writer_driver import BYTES_IN_FLIGHT_MAX
from blockstore.config import INLINE_BYTES_MAX
from blockstore.ids import KiB, MiB
from blockstore.runtime.http.messages import Read

PIECE_BYTES_MIN: Final = 512 * KiB
PIECE_BYTES_MAX: Final = 4 * MiB
"""Each piece is one append. Larger pieces give an object fewer extents."""
SHARED_BYTES_MAX: Final = 40 * MiB
"""Enough for full-size pieces of the ten parts that aws-cli sends concurrently."""
UPLOADS_MAX: Final = 256
THREAD_BYTES_MIN: Final = 256 * KiB
"""Larger pieces are hashed in a thread. MD5 of this size blocks the event loop for 0.4 ms."""
THREADS_MAX: Final = 4
"""The number of hashing threads. With trio's default of 40, the event loop gets a twentieth of two cores."""


class BodyChecksums(Protocol):
    """The checksums that a client declared for a request body."""

    def update(self, data: bytes) -> None:
        """Add the next bytes to the checksums. This may run in any thread."""
        ...

    def check(self, md5: bytes) -> None:
        """Raise if the complete body does not match what the client declared."""
        ...


class WriteWindow:
    """A FIFO limit on the bytes in flight to one bucket's writer.

    Without it, excess pieces would poll the writer for capacity every 2 ms and be admitted in arbitrary
    order.
    """

    def __init__(self) -> None:
        self._n_bytes = 0
        self._queue, self._first = trio.StrictFIFOLock(), trio.lowlevel.ParkingLot()

    async def acquire(self, n_bytes: int) -> None:
        """Wait until `n_bytes` fit within the in-flight limit, and reserve them."""
        async with self._queue:
            while self._n_bytes + n_bytes > BYTES_IN_FLIGHT_MAX:
                await self._first.park()
            self._n_bytes += n_bytes

    def release(self, n_bytes: int) -> None:
        """Return `n_bytes` to the window and wake the first waiter."""
        self._n_bytes -= n_bytes
        self._first.unpark()


class UploadBudget:
    """The memory, concurrency and thread budget that all uploads of a process share."""

    def __init__(self) -> None:
        self.n_shared_left = SHARED_BYTES_MAX
        self.slots = trio.Semaphore(UPLOADS_MAX)
        self.threads = trio.CapacityLimiter(THREADS_MAX)

    async def run_hashing[T](self, work: Callable[[], T]) -> T:
        """Run a checksum computation in one of the hashing threads."""
        return await trio.to_thread.run_sync(work, limiter=self.threads)

    def gather(self, read: Read, window: WriteWindow, promises: BodyChecksums | None = None) -> UploadBuffer:
        """Return an `UploadBuffer` for a body. Use it with `async with`, which releases its reservations."""
        return UploadBuffer(self, read, window, promises)


class UploadBuffer:
    """The pieces of one upload. The last piece is returned only after the checksums are verified."""

    def __init__(
        self, intake: UploadBudget, read: Read, window: WriteWindow, promises: BodyChecksums | None
    ) -> None:
        self._budget, self._read, self._checksums = intake, read, promises
        self._window, self._n_in_window = window, 0
        self._md5 = hashlib.md5(usedforsecurity=False)
        self._rest = b""
        self._n_shared = 0
        self._has_slot = self._is_at_end = False

    async def __aenter__(self) -> UploadBuffer:
        return self

    async def __aexit__(self, *exception: object) -> None:
        self.end()

    @property
    def md5(self) -> str:
        """The hexadecimal MD5 digest of the pieces read so far."""
        return self._md5.hexdigest()

    async def next(self) -> bytes:
        """Return the next piece, or empty bytes at the end, where checksums are verified."""
        self._leave_window()
        if self._is_at_end:
            return b""
        self._hold(0)
        piece = await self._gather()
        if len(piece) > INLINE_BYTES_MAX:
            await self._window.acquire(len(piece))
            self._n_in_window = len(piece)
        if len(piece) > THREAD_BYTES_MIN:
            await trio.to_thread.run_sync(self._digest, piece, limiter=self._budget.threads)
        else:
            self._digest(piece)
        if self._is_at_end and self._checksums is not None:
            self._checksums.check(self._md5.digest())
        return piece

    def end(self) -> None:
        """Release the upload's share of the write window, memory budget and slots."""
        self._leave_window()
        self._hold(0)
        if self._has_slot:
            self._has_slot = False
            self._budget.slots.release()

    async def _gather(self) -> bytes:
        """Read from the body until a piece is as large as the budget allows."""
        parts, n_bytes = list[bytes](), 0
        while n_bytes < PIECE_BYTES_MIN or (n_bytes < PIECE_BYTES_MAX and self._budget.n_shared_left > 0):
            if n_bytes > INLINE_BYTES_MAX and not self._has_slot:
                await self._budget.slots.acquire()
                self._has_slot = True
            data = self._rest or await self._read()
            if not data:
                self._is_at_end = True
                break
            data, self._rest = data[: PIECE_BYTES_MAX - n_bytes], data[PIECE_BYTES_MAX - n_bytes :]
            parts.append(data)
            n_bytes += len(data)
            if len(parts) > 1_024:  # single-byte parts would take forty times their size in memory
                parts = [b"".join(parts)]
            self._hold(n_bytes)
        return b"".join(parts)

    def _leave_window(self) -> None:
        """Release the previous piece's reservation in the write window."""
        if self._n_in_window:
            self._window.release(self._n_in_window)
            self._n_in_window = 0

    def _hold(self, n_bytes: int) -> None:
        """Adjust the charge on the shared budget for a piece of `n_bytes`."""
        n_shared = max(0, n_bytes - PIECE_BYTES_MIN)
        self._budget.n_shared_left -= n_shared - self._n_shared
        self._n_shared = n_shared

    def _digest(self, piece: bytes) -> None:
        """Add a piece to the MD5 and to the body's other checksums."""
        self._md5.update(piece)
        if self._checksums is not None:
            self._checksums.update(piece)
