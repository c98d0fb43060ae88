"""Preallocation and hole punching with `fallocate(2)`, and finding the blocks that hold data.

The C library is called directly, because Python offers only `posix_fallocate`. That cannot punch holes, and
on file systems without preallocation it writes to every block, which would race with other writers.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator, Sequence

from blockstore.portability import preallocate, punch_hole, sync_data

BLOCK_BYTES = 4096
SCAN_BYTES = 256 * 1024
_UNSUPPORTED_ERRNOS = (errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL)


def allocate(fd: int, start: int, end: int) -> None:
    """Preallocate bytes [start, end), raising OSError if space is short. Do nothing if unsupported."""
    try:
        if start < end:
            preallocate(fd, start, end - start)
    except OSError as error:
        if error.errno not in _UNSUPPORTED_ERRNOS:
            raise


def allocate_and_lengthen(fd: int, path: str, ranges: Sequence[tuple[int, int]]) -> None:
    """Preallocate the ranges, and make the file durably long enough for them. Calls must not overlap.

    A power failure during a later write therefore never leaves a file that ends before data which it lists.
    Only a file that was truncated does.
    """
    old_length, length = os.fstat(fd).st_size, max((end for _, end in ranges), default=0)
    try:
        for start, end in ranges:
            allocate(fd, start, end)
        if os.fstat(fd).st_size < length:  # The system cannot preallocate.
            os.ftruncate(fd, length)
    finally:
        if old_length < length:  # A failed call may have lengthened the file too.
            _sync_by_path(path)


def _sync_by_path(path: str) -> None:
    """Sync through a new descriptor, because each one reports a write error only once (invariant 6)."""
    try:
        fd = os.open(path, os.O_WRONLY | os.O_CLOEXEC)
    except FileNotFoundError, NotADirectoryError:
        return  # The next append finds that the file is gone.
    try:
        sync_data(fd)
    finally:
        os.close(fd)


def trim(fd: int, start: int, end: int) -> None:
    """Deallocate the full blocks within [start, end). Failures are ignored."""
    start, end = -(-start // BLOCK_BYTES) * BLOCK_BYTES, end // BLOCK_BYTES * BLOCK_BYTES
    if start < end:
        try:
            punch_hole(fd, start, end - start)
        except OSError:
            return


def read_nonzero_ranges(fd: int, start: int) -> Iterator[tuple[int, int]]:
    """Yield ranges of at most `SCAN_BYTES` that cover all nonzero bytes from `start` on, and no hole."""
    while True:
        try:
            start = os.lseek(fd, start, os.SEEK_DATA)
        except OSError as error:
            if error.errno == errno.ENXIO:  # Only a hole follows.
                return
            raise
        content = os.pread(fd, min(SCAN_BYTES, os.lseek(fd, start, os.SEEK_HOLE) - start), start)
        if not content:
            return
        if content != bytes(len(content)):
            yield start, start + len(content)
        start += len(content)
