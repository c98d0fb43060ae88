"""Anonymous files in memory (`memfd_create(2)`), which keep private keys off the disk."""

from __future__ import annotations

import errno
import os

_MFD_CLOEXEC = 1


def create_memory_file(name: str) -> int:
    """Return the descriptor of a new, empty file. `name` appears only in `/proc`.

    Raises:
        OSError: With ENOSYS if the system has no such files.
    """
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name)
    import ctypes  # Builds for an old C library, such as conda-forge's, lack the standard function.

    library = ctypes.CDLL(None, use_errno=True)
    if not hasattr(library, "memfd_create"):
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))
    fd: int = library.memfd_create(name.encode(), _MFD_CLOEXEC)
    if fd < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return fd
