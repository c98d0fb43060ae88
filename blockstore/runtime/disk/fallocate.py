"""Preallocation and hole punching with `fallocate(2)`.

The C library is called directly, because Python offers only `posix_fallocate`. That cannot punch holes, and
on file systems without preallocation it writes to every block, which would race with other writers.
"""

from __future__ import annotations

import errno

from blockstore.portability import preallocate, punch_hole

BLOCK_BYTES = 4096
_UNSUPPORTED_ERRNOS = (errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL)


def allocate(fd: int, start: int, end: int) -> None:
    """Preallocate bytes [start, end), raising OSError if space is short. Do nothing if unsupported."""
    try:
        preallocate(fd, start, end - start)
    except OSError as error:
        if error.errno not in _UNSUPPORTED_ERRNOS:
            raise


def trim(fd: int, start: int, end: int) -> None:
    """Deallocate the full blocks within [start, end). Failures are ignored."""
    start, end = -(-start // BLOCK_BYTES) * BLOCK_BYTES, end // BLOCK_BYTES * BLOCK_BYTES
    if start < end:
        try:
            punch_hole(fd, start, end - start)
        except OSError:
            return
