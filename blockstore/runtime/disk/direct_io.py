"""Direct I/O (O_DIRECT) for large writes and scrub reads, where the file system supports it.

Large buffered appends spend most of their time filling new page cache (see docs/design/node.md). Received
data is in page-aligned buffers (`buffers.py`) and needs no copy. Other data is copied once, as it would be
into the cache.

Only full blocks can be written directly. Partial blocks at the ends of a write go through the cache, and so
does the entire write if O_DIRECT is unavailable or rejected. A rejection does not indicate a bad disk; the
buffered write or its sync reports that. Both parts are durable once `fdatasync` returns. The kernel
invalidates the cached pages that a direct write covers, so buffered readers see the new data.
"""

from __future__ import annotations

import errno
import mmap
import os
from collections.abc import Sequence

import msgspec

from blockstore.ids import KiB, MiB
from blockstore.portability import O_DIRECT
from blockstore.runtime.disk import statx
from blockstore.runtime.disk.buffer_address import address_of
from blockstore.runtime.disk.descriptors import close_quietly
from blockstore.runtime.interfaces import Buffer

# --- Alignment requirements of O_DIRECT for offsets, lengths and memory.
#
# They are queried from the kernel and checked before each write, because a cgroup I/O limit charges a
# rejected write like a successful one.


BLOCK_BYTES = 4 * KiB
"""An alignment that nearly every file system and disk accepts."""


class DirectIoAlignment(msgspec.Struct, frozen=True):
    """The required alignment of memory addresses and file offsets. Both are powers of two."""

    memory: int = BLOCK_BYTES
    offset: int = BLOCK_BYTES  # also applies to lengths

    def fits(self, buffers: Sequence[Buffer]) -> bool:
        """Return True if the address and length of every buffer are aligned."""
        return not any(len(buffer) % self.offset or address_of(buffer) % self.memory for buffer in buffers)


def query_alignment(fd: int) -> DirectIoAlignment | None:
    """Return the file's direct I/O alignment, or None if it does not support direct I/O.

    Kernels before 6.1 and some file systems do not report it. Page alignment is then assumed.
    """
    fields = statx.query(fd, statx.DIRECT_IO_ALIGNMENT)
    if fields is None:
        return DirectIoAlignment()
    memory, offset = fields
    return DirectIoAlignment(memory, offset) if memory and offset else None


DIRECT_BYTES_MIN = 512 * KiB
"""Smaller writes gain little, and are often read back immediately."""

COPY_BYTES = 1 * MiB

IOV_MAX = 1024
"""The maximum number of buffers in one system call."""

_UNSUPPORTED_ERRNOS = (errno.EINVAL, errno.EOPNOTSUPP)
"""Errors that disable direct I/O: the file system lacks it, or needs stricter alignment than it reports."""


class DirectIo:
    """Direct I/O on the files of one disk, used by the disk's worker threads."""

    def __init__(self, *, is_enabled: bool = True) -> None:
        self._is_supported = is_enabled and bool(O_DIRECT)
        self._alignment = DirectIoAlignment()  # of the last file opened; it is the same across a disk
        self._spare: list[mmap.mmap] = []

    @property
    def block_bytes(self) -> int:
        """The alignment of direct writes. Most disks accept less, but would share pages with buffered I/O."""
        return max(BLOCK_BYTES, self._alignment.offset)

    def should_use(self, n_bytes: int) -> bool:
        """Return True if direct I/O is supported and `n_bytes` is large enough for it."""
        return self._is_supported and n_bytes >= DIRECT_BYTES_MIN

    def open(self, path: str) -> int | None:
        """Open the file with O_DIRECT for `write` and `read`. Return None if that is not possible."""
        if not self._is_supported:
            return None
        try:
            fd = os.open(path, os.O_RDWR | os.O_CLOEXEC | O_DIRECT)
        except OSError as error:
            if error.errno in _UNSUPPORTED_ERRNOS:
                self._is_supported = False
            return None
        alignment = query_alignment(fd)
        if alignment is None or alignment.memory > mmap.PAGESIZE or alignment.offset > COPY_BYTES:
            self._is_supported = False
            close_quietly(fd)
            return None
        self._alignment = alignment
        return fd

    def write(self, fd: int, offset: int, buffers: Sequence[Buffer]) -> int:
        """Write the full blocks of `buffers` at `offset`, which must be a multiple of `block_bytes`.

        Return the number of bytes written. The write can be short, and a rejected write returns 0.
        """
        n_bytes = sum(map(len, buffers)) // self.block_bytes * self.block_bytes
        parts = slice_buffers(buffers, 0, n_bytes)
        try:
            if len(parts) <= IOV_MAX and self._alignment.fits(parts):
                return os.pwritev(fd, parts, offset) if parts else 0
            return self._write_copied(fd, offset, parts, n_bytes)
        except OSError as error:
            self._on_refused(error)
            return 0

    def _write_copied(self, fd: int, offset: int, buffers: Sequence[Buffer], n_bytes: int) -> int:
        """Write through an aligned bounce buffer and return the number of bytes written."""
        copy = self._spare.pop() if self._spare else mmap.mmap(-1, COPY_BYTES)
        try:
            for start in range(0, n_bytes, COPY_BYTES):
                position = 0
                for part in slice_buffers(buffers, start, min(start + COPY_BYTES, n_bytes)):
                    copy[position : position + len(part)] = part
                    position += len(part)
                n_written = os.pwritev(fd, [memoryview(copy)[:position]], offset + start)
                if n_written < position:
                    return start + n_written
        finally:
            self._spare.append(copy)
        return n_bytes

    def read(self, fd: int, offset: int, into: memoryview) -> int:
        """Fill `into` from any offset and return the byte count: short at end of file, 0 if rejected."""
        block = self.block_bytes
        start = offset // block * block
        length = -(-(offset + len(into) - start) // block) * block
        with mmap.mmap(-1, length) as blocks:
            try:
                n_read = os.preadv(fd, [blocks], start)
            except OSError as error:
                self._on_refused(error)
                return 0
            n_bytes = max(0, min(n_read - (offset - start), len(into)))
            into[:n_bytes] = blocks[offset - start : offset - start + n_bytes]
        return n_bytes

    def _on_refused(self, error: OSError) -> None:
        """Re-raise a device error, and disable direct I/O if the file system does not support it."""
        if error.errno == errno.EIO:
            raise error
        if error.errno in _UNSUPPORTED_ERRNOS:
            self._is_supported = False


def slice_buffers(buffers: Sequence[Buffer], start: int, end: int) -> list[memoryview]:
    """Return views of bytes [start, end) of the concatenated buffers."""
    views: list[memoryview] = []
    position = 0
    for buffer in buffers:
        first, last = max(start - position, 0), min(end - position, len(buffer))
        if first < last:
            views.append(memoryview(buffer)[first:last])
        position += len(buffer)
    return views
