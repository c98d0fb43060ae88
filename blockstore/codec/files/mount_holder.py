"""Format of the record that names the process behind a mount's lock on a tree.

    0 version u32   4 process ID u32   8 host name, padded with zeros to 64 bytes

It is little endian. As the metadata of a key, it is covered by the checksums of the journal and the index.
"""

from __future__ import annotations

import os
import struct
from typing import NamedTuple

VERSION = 1
_RECORD = struct.Struct("<II64s")


class MountHolder(NamedTuple):
    host: str
    pid: int


def encode_holder(holder: MountHolder) -> bytes:
    return _RECORD.pack(VERSION, holder.pid, os.fsencode(holder.host))


def decode_holder(record: bytes) -> MountHolder | None:
    """Decode a record, or return None for an unknown format, because only messages depend on it."""
    if len(record) != _RECORD.size:
        return None
    version, pid, host = _RECORD.unpack(record)
    return MountHolder(os.fsdecode(host.rstrip(b"\0")), pid) if version == VERSION else None
