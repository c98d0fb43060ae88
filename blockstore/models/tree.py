"""The key layout of a file tree.

    e DIR NAME         a directory entry. For a file with one link: its inode and first MiB. For a
                       directory or hard-linked file: only the inode number and type.
    i INO              the inode and first MiB of a directory or hard-linked file
    d DATA SPAN        a later MiB (span) of a file; missing bytes read as zeros
    d DATA SPAN BLOCK  a 4 KiB block that overrides part of the span (`tree_blocks.py`)
    g INO              an orphan: unlinked, but still open or awaiting deletion of its data
    l INO+2^62 HOLDER  a client's hold on an orphan (`trees/orphans.py`)
    t                  the tree's format version and inode number watermark

DIR, INO and DATA are 8 bytes, big endian; SPAN is 4 bytes and BLOCK is 1. An inode begins with twelve
little-endian 64-bit integers, which the owner can update and compare (`ChangeKeys`), followed by the
MessagePack array `[version, {xattr: value}]`. A file of up to 1 MiB is thus a single key: one range read
lists a directory with attributes, and one response returns a file's attributes and content.

DATA is initially the inode number. Replacing the whole content allocates a new one, so readers see either the
old or the new content.
"""

from __future__ import annotations

import errno
import os
import stat
import struct
from collections.abc import Iterable, Mapping
from pathlib import PurePosixPath
from typing import Final, NamedTuple, Protocol, runtime_checkable

import msgspec

from blockstore.codec.decode_errors import MALFORMED
from blockstore.errors import Corrupt, UnknownFormat
from blockstore.ids import KiB, MiB

KIND: Final = "tree"
ROOT: Final = 1
MOUNTS: Final = 2
"""A reserved inode number that every writable mount holds a lock on."""
WRITING_NODE: Final = 3
"""A reserved inode number that the writing node of a `ReadWriteOnce` volume holds an exclusive lock on."""
MOUNT_HOLDERS: Final = 4
"""A reserved inode number whose lock keys name the hosts and processes of the writable mounts."""
TREE_NUMBERS: Final = struct.Struct("<2q")  # the format's version, and the watermark
WATERMARK: Final = 1
HAS_WATERMARK: Final = 1 << 62
"""Added to the watermark. Without it, the number only counts how often older releases claimed a range."""
RANGE_NUMBERS: Final = 1 << 20
"""Inode numbers in the range that a client claims with one change."""
FIRST_INO: Final = 1 << 20
"""Lower inode numbers are reserved."""
SPAN_BYTES: Final = MiB
BLOCK_BYTES: Final = 4 * KiB
BLOCKS_PER_SPAN: Final = SPAN_BYTES // BLOCK_BYTES
FILE_BYTES_MAX: Final = SPAN_BYTES << 32

NAME_BYTES_MAX: Final = 255
PATH_BYTES_MAX: Final = 4_096
XATTR_BYTES_MAX: Final = 8 * KiB
"""The total size of the names and values of one file's extended attributes."""

FORMAT_VERSION: Final = 1
VERSION_WITH_BLOCKS: Final = 2
"""The version of an inode with block overlays, and of a tree that may contain such inodes."""
TREE_KEY: Final = b"t"
ENFORCES_ACLS: Final = 1
"""The DATA of the root directory if mounts enforce ACLs. Otherwise, it is 0."""

INO, MODE, UID, GID, SIZE, LINKS, MTIME, CTIME, ATIME, WRITES, DATA, PARENT = range(12)
"""The indices of an inode's integers.

Times are Unix nanoseconds, and WRITES counts content changes. For a directory, SIZE counts entries and WRITES
identifies the mount that leases it (`dir_leases.py`). For a device file, PARENT is the device number. For a
regular file, it is 0 or the mark of its origin (`copy_origin.py`).
"""

_NUMBERS = struct.Struct("<12q")
INODE_NUMBERS_BYTES: Final = _NUMBERS.size

TIME_MAX: Final = 2**63 - 1
"""In the year 2262."""


def clamp_time(nanoseconds: int) -> int:
    """Clamp a timestamp to the representable range, as file systems do."""
    return max(-TIME_MAX, min(nanoseconds, TIME_MAX))


class Inode(NamedTuple):
    ino: int
    mode: int  # Includes the file type, as in `st_mode`.
    uid: int = 0
    gid: int = 0
    size: int = 0
    links: int = 1  # 0 in an entry that only refers to an inode under `i`.
    mtime: int = 0
    ctime: int = 0
    atime: int = 0
    writes: int = 0
    data: int = 0
    parent: int = 0
    xattrs: Mapping[str, bytes] = {}
    has_blocks: bool = False  # Some content may be stored in block overlays.

    @property
    def has_parts(self) -> bool:
        """True if some content may be stored under separate data keys."""
        return self.size > SPAN_BYTES or self.has_blocks

    @property
    def is_directory(self) -> bool:
        return stat.S_ISDIR(self.mode & 0xFFFF)  # A damaged mode can have 64 bits.

    @property
    def is_link(self) -> bool:
        """Whether the inode is a symbolic link."""
        return stat.S_ISLNK(self.mode & 0xFFFF)

    @property
    def is_elsewhere(self) -> bool:
        """Whether this entry only refers to an inode that is stored under its own key."""
        return not self.links


_NO_XATTRS = msgspec.msgpack.encode([FORMAT_VERSION, {}])
_PLAIN_BYTES = _NUMBERS.size + len(_NO_XATTRS)  # The size of an inode without xattrs.


def encode_inode(inode: Inode) -> bytes:
    version = VERSION_WITH_BLOCKS if inode.has_blocks else FORMAT_VERSION
    return _NUMBERS.pack(*inode[:12]) + msgspec.msgpack.encode([version, inode.xattrs])


def decode_inode(meta: bytes, where: str) -> Inode:
    """Decode an inode. Raises Corrupt or UnknownFormat."""
    if len(meta) == _PLAIN_BYTES and meta.endswith(_NO_XATTRS):
        return Inode(*_NUMBERS.unpack_from(meta))
    try:
        numbers: tuple[int, ...] = _NUMBERS.unpack_from(meta)
        version, xattrs = msgspec.msgpack.decode(meta[_NUMBERS.size :], type=tuple[int, dict[str, bytes]])
    except (*MALFORMED, struct.error) as error:
        raise Corrupt(where, str(error)) from None
    if version not in (FORMAT_VERSION, VERSION_WITH_BLOCKS):
        raise UnknownFormat(where, version, VERSION_WITH_BLOCKS)
    return Inode._make((*numbers, xattrs, version == VERSION_WITH_BLOCKS))


def decode_numbers(numbers: bytes) -> Inode:
    """Decode an inode of which only the integers are stored, as in a subscription's log."""
    if len(numbers) != INODE_NUMBERS_BYTES:
        raise Corrupt("An inode of a subscription", f"{len(numbers)} bytes instead of {INODE_NUMBERS_BYTES}")
    return Inode(*_NUMBERS.unpack(numbers))


def reference_entry(inode: Inode) -> Inode:
    """Return the directory entry that refers to an inode stored under `i`."""
    return Inode(inode.ino, stat.S_IFMT(inode.mode), links=0)


def decode_watermark(meta: bytes) -> int | None:
    """Return the highest range ever claimed, from the metadata of `TREE_KEY`; None if it is not recorded."""
    if len(meta) != TREE_NUMBERS.size:
        raise Corrupt("The tree's header", f"{len(meta)} bytes instead of {TREE_NUMBERS.size}")
    value: int = TREE_NUMBERS.unpack(meta)[WATERMARK]
    return value - HAS_WATERMARK if value >= HAS_WATERMARK else None


def highest_range(key: bytes, meta: bytes) -> int:
    """Return the highest range of inode numbers that a key of a tree shows to be used."""
    if key == TREE_KEY:
        return decode_watermark(meta) or 0
    if key.startswith(b"l"):
        return 0
    number = int.from_bytes(key[1:9], "big")
    if not key.startswith(b"d"):
        inode = decode_inode(meta, repr(key))
        number = max(number, inode.ino, inode.data)
    return number // RANGE_NUMBERS


# --- keys


def directory_prefix(directory: int) -> bytes:
    """Return the key prefix of a directory's entries."""
    return b"e" + directory.to_bytes(8, "big")


def entry_key(directory: int, name: bytes) -> bytes:
    return directory_prefix(directory) + name


def inode_key(ino: int) -> bytes:
    return b"i" + ino.to_bytes(8, "big")


def span_prefix(data: int) -> bytes:
    """Return the key prefix of a file's data spans."""
    return b"d" + data.to_bytes(8, "big")


def span_key(data: int, span: int) -> bytes:
    return span_prefix(data) + span.to_bytes(4, "big")


def block_key(data: int, span: int, block: int) -> bytes:
    return span_key(data, span) + block.to_bytes(1, "big")


def orphan_key(ino: int) -> bytes:
    """Return the key that marks an inode as orphaned."""
    return b"g" + ino.to_bytes(8, "big")


def open_mark(ino: int, writer: int) -> bytes:
    """Return the key whose condition marks a write to an open file. The key never exists.

    A writer's ID is the sequence of its first held write, or 0 before that.
    """
    return b"o" + ino.to_bytes(8, "big") + (writer.to_bytes(8, "big") if writer else b"")


def find_open_files(conditions: Iterable[tuple[bytes, int]]) -> dict[int, int]:
    """Return the writer of each inode that a change's conditions mark as open."""
    marks = (key for key, _ in conditions if key.startswith(b"o"))
    return {int.from_bytes(key[1:9], "big"): int.from_bytes(key[9:17], "big") for key in marks}


def hold_prefix(ino: int) -> bytes:
    """Return the key prefix of the holds on an orphan."""
    return b"l" + (_HOLD_BIT | ino).to_bytes(8, "big")


def hold_key(ino: int, holder: int) -> bytes:
    return hold_prefix(ino) + holder.to_bytes(8, "big")


def held_inode_of(key: bytes) -> int:
    """Return the inode number in a hold's key."""
    return int.from_bytes(key[1:9], "big") - _HOLD_BIT


_HOLD_BIT = 1 << 62
HOLD_KEYS: Final = hold_prefix(0), b"l" + (2 * _HOLD_BIT).to_bytes(8, "big")
"""The range of all holds, between the locks of `fcntl` and those of `flock`."""


def span_of(key: bytes) -> int:
    """Return the span number of a span key or block key."""
    return int.from_bytes(key[9:13], "big")


def is_block(key: bytes) -> bool:
    """Return True for a block key and False for a span key."""
    return len(key) == _BLOCK_KEY_BYTES


_BLOCK_KEY_BYTES = len(block_key(0, 0, 0))


# --- paths


@runtime_checkable
class HasPath(Protocol):
    """A path in a tree, as returned by `tree / "a"`. It is not local, so it is not `os.PathLike`."""

    @property
    def _pure(self) -> PurePosixPath: ...


AnyPath = str | os.PathLike[str] | HasPath


def path_text(path: AnyPath) -> str:
    """Return a path as a string, preserving any trailing slash."""
    if isinstance(path, str):
        return path
    return os.fspath(path if isinstance(path, os.PathLike) else path._pure)


def split_path(path: str) -> list[bytes]:
    """Split a path into components, preserving `..`.

    Raises OSError if the path or a component is too long, and ValueError if it contains NUL.
    """
    encoded = os.fsencode(path)
    if b"\0" in encoded:
        raise ValueError("embedded null byte")
    if len(encoded) > PATH_BYTES_MAX:
        raise OSError(errno.ENAMETOOLONG, os.strerror(errno.ENAMETOOLONG), path)
    names = [name for name in encoded.split(b"/") if name not in (b"", b".")]
    if any(len(name) > NAME_BYTES_MAX for name in names):
        raise OSError(errno.ENAMETOOLONG, os.strerror(errno.ENAMETOOLONG), path)
    return names
