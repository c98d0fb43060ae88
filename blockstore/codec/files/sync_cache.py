r"""Format of the sync cache, which lists files and directories that were durable with certain stamps.

     0 magic "BSTSYNCS"   8 version u32   12 CRC-32C of the entries
    16 entries: device u64, inode u64, size u64, change time in nanoseconds i64

All integers are little endian. The cache is never synced, so damage and other versions count as empty.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable

from blockstore.codec.checksum import crc32c

VERSION = 1
NAME = "sync-cache"

_HEADER = struct.Struct("<8sII")
_ENTRY = struct.Struct("<QQQq")


def _add_header(entries: bytes) -> bytes:
    return _HEADER.pack(b"BSTSYNCS", VERSION, crc32c(entries)) + entries


def encode_sync_cache(stamps: Iterable[tuple[int, int, int, int]]) -> bytes:
    return _add_header(b"".join(_ENTRY.pack(*stamp) for stamp in sorted(stamps)))


def decode_sync_cache(content: bytes) -> set[tuple[int, int, int, int]]:
    entries = content[_HEADER.size :]
    is_valid = not len(entries) % _ENTRY.size and content == _add_header(entries)
    return set(_ENTRY.iter_unpack(entries)) if is_valid else set()
