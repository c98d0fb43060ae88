"""Reads from the page cache that never wait for the disk."""

from __future__ import annotations

import errno
import os


def read_cached(fd: int, into: memoryview, offset: int) -> int:
    """Read what is cached and return the number of bytes.

    Raises:
        BlockingIOError: The data is not cached.
        OSError: With EOPNOTSUPP if the file system or the Python build (conda-forge's) cannot do this.
    """
    if not hasattr(os, "RWF_NOWAIT"):
        raise OSError(errno.EOPNOTSUPP, os.strerror(errno.EOPNOTSUPP))
    return os.preadv(fd, (into,), offset, os.RWF_NOWAIT)
