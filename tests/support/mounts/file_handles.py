"""The kernel's file handles, which NFS servers give to their clients. Opening one needs root."""

from __future__ import annotations

import ctypes
import os
import struct
from pathlib import Path

AT_FDCWD = -100
HANDLE_BYTES_MAX = 128
_LIBC = ctypes.CDLL(None, use_errno=True)


def _check(result: int) -> int:
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result


def get_handle(path: Path) -> bytes:
    """Return the `struct file_handle` of a path, without following a symbolic link."""
    handle = ctypes.create_string_buffer(struct.pack("=Ii", HANDLE_BYTES_MAX, 0), 8 + HANDLE_BYTES_MAX)
    _check(_LIBC.name_to_handle_at(AT_FDCWD, os.fsencode(path), handle, ctypes.byref(ctypes.c_int()), 0))
    return handle.raw


def open_handle(mount_point: Path, handle: bytes, flags: int = os.O_RDONLY) -> int:
    """Open a handle and return the descriptor."""
    root = os.open(mount_point, os.O_RDONLY)
    try:
        return _check(_LIBC.open_by_handle_at(root, handle, flags | os.O_CLOEXEC))
    finally:
        os.close(root)


def read_by_handle(mount_point: Path, handle: bytes) -> bytes:
    with os.fdopen(open_handle(mount_point, handle), "rb") as file:
        return file.read()


def resolve_handle(mount_point: Path, handle: bytes) -> Path:
    """Return the path under which the kernel has connected the handle of a directory."""
    descriptor = open_handle(mount_point, handle)
    try:
        return Path(f"/proc/self/fd/{descriptor}").readlink()
    finally:
        os.close(descriptor)
