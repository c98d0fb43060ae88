"""The identities of file versions, and the origin that a copy stores with its target.

A *version* is a digest that changes whenever the bytes of a file or object may have changed. An *origin* is
the version of the source from which an object or a tree's file was copied. See `docs/formats/copies.md`.
"""

from __future__ import annotations

import hashlib
import os
from typing import Final

from blockstore.models.bucket import ObjectInfo
from blockstore.models.tree import Inode

VERSION_BYTES: Final = 16


def local_version(status: os.stat_result) -> bytes:
    """Return the version of a local file. It omits the device number, which can change with every mount."""
    return _digest("file", status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns)


def object_version(info: ObjectInfo) -> bytes:
    """Return the version of an object. Etags repeat in other buckets, and among the names of one batch."""
    return _digest("object", info.etag, info.size, info.modified.hex(), info.name)


def tree_version(inode: Inode) -> bytes:
    """Return the version of a tree's file, which is the same in every snapshot that has it."""
    return _digest("inode", inode.ino, inode.size, inode.mtime, inode.ctime, inode.writes)


def origin_mark(origin: bytes, inode: Inode) -> int:
    """Return the nonzero number by which `inode` records that its present content is the version `origin`.

    Every write changes `writes`, and a copy has another `data`, so a mark never vouches for other content,
    even if a client that knows no marks keeps it. Older mounts encode it in 32 bits.
    """
    return int.from_bytes(_digest("mark", origin.hex(), inode.data, inode.writes)[:4], "little") or 1


def _digest(*fields: str | int) -> bytes:
    return hashlib.blake2s(" ".join(map(str, fields)).encode(), digest_size=VERSION_BYTES).digest()
