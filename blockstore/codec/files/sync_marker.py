r"""Format of the sync marker, which states that a disk's files were durable when they had certain stamps.

     0 magic "BSTSYNC\n"   8 version u32, little endian   12 SHA-256 of the stamps

The marker is never decoded. It counts only if it equals the encoding of the current stamps, so damage and
other versions need no handling.
"""

from __future__ import annotations

import hashlib
import os
import struct
from collections.abc import Iterable

VERSION = 1
NAME = "fragments/synced"
"""Every release removes this file when it recovers the disk, those before 0.4.0 because it is no slot."""

_HEADER = struct.pack("<8sI", b"BSTSYNC\n", VERSION)


def encode_sync_marker(stamps: Iterable[tuple[str, int, int, int]]) -> bytes:
    """Encode the marker for the name, inode number, size and change time of each file, in name order."""
    digest = hashlib.sha256()
    for name, inode, size_bytes, changed_ns in stamps:
        digest.update(b"%s\0%d %d %d\n" % (os.fsencode(name), inode, size_bytes, changed_ns))
    return _HEADER + digest.digest()
