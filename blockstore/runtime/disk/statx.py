"""Queries of single attributes of an open file with `statx(2)`, which Python lacks.

Unlike `fstat`, they do not read the timestamps. Since Linux 6.13, reading those makes the next write set a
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


LINK_COUNT = Attribute(0x4, 16, "=I")
DIRECT_IO_ALIGNMENT = Attribute(0x2000, 152, "=II")

_EMPTY_PATH = 0x1000
_Result = ctypes.c_char * 256
_statx = getattr(ctypes.CDLL(None), "statx", None)


def query(fd: int, attribute: Attribute) -> tuple[int, ...] | None:
    """Return the attribute's fields, or None if the call fails or does not report them."""
    result = _Result()
    if _statx is None or _statx(fd, b"", _EMPTY_PATH, attribute.mask, result) != 0:
        return None
    (reported,) = struct.unpack_from("=I", result)
    if not reported & attribute.mask:
        return None
    return struct.unpack_from(attribute.format, result, attribute.offset)


def count_links(fd: int) -> int:
    """Return the number of the file's names. Without a result from `statx`, ask `fstat`, which may raise."""
    fields = query(fd, LINK_COUNT)
    return os.fstat(fd).st_nlink if fields is None else fields[0]
