"""Queries of single attributes of a file with `statx(2)`, which Python lacks.

Unlike `stat`, they do not read the timestamps. Since Linux 6.13, reading those makes the next write set a
new, fine-grained timestamp. That dirties the inode, and the following sync may need another disk write.
"""

from __future__ import annotations

import ctypes
import os
import struct
from typing import NamedTuple


class Attribute(NamedTuple):
    """The bit that requests an attribute, and its position and format in `struct statx` (linux/stat.h)."""

    mask: int
    offset: int
    format: str


DIRECT_IO_ALIGNMENT = Attribute(0x2000, 152, "=II")
_INODE_AND_DEVICE = Attribute(0x100, 32, "=Q96xII")

_CURRENT_DIRECTORY, _EMPTY_PATH = -100, 0x1000
_Result = ctypes.c_char * 256
_statx = getattr(ctypes.CDLL(None), "statx", None)


def query(file: int | bytes, attribute: Attribute) -> tuple[int, ...] | None:
    """Return the attribute's fields for a descriptor or a path, or None if they are not reported."""
    where = (file, b"", _EMPTY_PATH) if isinstance(file, int) else (_CURRENT_DIRECTORY, file, 0)
    result = _Result()
    if _statx is None or _statx(*where, attribute.mask, result) != 0:
        return None
    (reported,) = struct.unpack_from("=I", result)
    if not reported & attribute.mask:
        return None
    return struct.unpack_from(attribute.format, result, attribute.offset)


def identify(file: int | bytes) -> tuple[int, int]:
    """Return the device and inode numbers. Without a result from `statx`, ask `stat`, which may raise."""
    fields = query(file, _INODE_AND_DEVICE)
    if fields is None:
        status = os.stat(file)
        return status.st_dev, status.st_ino
    inode, major, minor = fields
    return os.makedev(major, minor), inode
