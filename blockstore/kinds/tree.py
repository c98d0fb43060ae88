"""What keys and values mean in a file tree.

    e DIR NAME   a name in a directory. Of a file with one name: its inode, and its first MiB. Of a directory,
                 or a file with several names, only its number and type: the rest is at `i`.
    i INO        the inode of such a one, and the first MiB
    d DATA SPAN  a later MiB of a file. What is not there, or shorter, is zeros.
    d DATA SPAN BLOCK    4 KiB in place of what the MiB has there (`tree_blocks.py`)
    g INO        what has lost its last name: it is still open, or its data is being deleted
    t            the tree's format, and the watermark of its inode numbers

DIR, INO and DATA are 8 bytes, big endian, SPAN 4, BLOCK 1. An **inode** begins with twelve 64-bit numbers,
little-endian, which the owner can add to and compare (`ChangeKeys`); behind them stands a MessagePack array
`[version, {xattr: value}]`. So a file of up to 1 MiB is one key: listing a directory with attributes is one
range read, and what a file is and has comes in one answer. DATA is a file's own number until its content is
replaced as a whole: then it is a new one, so that readers see the former content or the new.

Pure."""

from __future__ import annotations

import errno
import os
import stat
import struct
from collections.abc import Mapping
from pathlib import PurePosixPath
from typing import Final, NamedTuple, Protocol

import msgspec

from blockstore.codec.malformed import MALFORMED
from blockstore.errors import Corrupt, UnknownFormat
from blockstore.ids import KiB, MiB

KIND: Final = "tree"
ROOT: Final = 1
MOUNTS: Final = 2
"""No file has this number: whoever mounts the tree for writing has a lock on it."""
TREE_NUMBERS: Final = struct.Struct("<2q")  # the format's version, and the watermark
WATERMARK: Final = 1
HAS_WATERMARK: Final = 1 << 62
"""Added to the watermark. Without it, the number only counts how often older releases claimed a range."""
RANGE_NUMBERS: Final = 1 << 20
"""Inode numbers in the range that a client claims with one change."""
FIRST_INO: Final = 1 << 20
"""What is below is for us."""
SPAN_BYTES: Final = MiB
BLOCK_BYTES: Final = 4 * KiB
BLOCKS_PER_SPAN: Final = SPAN_BYTES // BLOCK_BYTES
FILE_BYTES_MAX: Final = SPAN_BYTES << 32

NAME_BYTES_MAX: Final = 255
PATH_BYTES_MAX: Final = 4_096
XATTR_BYTES_MAX: Final = 8 * KiB
"""Names and values of all of one file."""

FORMAT_VERSION: Final = 1
VERSION_WITH_BLOCKS: Final = 2
"""The version of an inode whose content is partly in blocks, and of a tree in which some may be."""
TREE_KEY: Final = b"t"

INO, MODE, UID, GID, SIZE, LINKS, MTIME, CTIME, ATIME, WRITES, DATA, PARENT = range(12)
"""The numbers of an inode. SIZE of a directory: its entries. Times are nanoseconds since 1970. WRITES counts
changes of the content; of a directory, it is the mount that keeps it (`tree_kept.py`). PARENT of a device
file: the device."""

_NUMBERS = struct.Struct("<12q")

TIME_MAX: Final = 2**63 - 1
"""In the year 2262."""


def kept_time(nanoseconds: int) -> int:
    """The nearest that there is, as file systems do it."""
    return max(-TIME_MAX, min(nanoseconds, TIME_MAX))


class Inode(NamedTuple):
    ino: int
    mode: int  # with the type, as in `st_mode`
    uid: int = 0
    gid: int = 0
    size: int = 0
    links: int = 1  # 0: this only names another, at `i`
    mtime: int = 0
    ctime: int = 0
    atime: int = 0
    writes: int = 0
    data: int = 0
    parent: int = 0
    xattrs: Mapping[str, bytes] = {}
    has_blocks: bool = False  # some of its content may be in blocks

    @property
    def has_parts(self) -> bool:
        """Some of its content may have keys of its own."""
        return self.size > SPAN_BYTES or self.has_blocks

    @property
    def is_directory(self) -> bool:
        return stat.S_ISDIR(self.mode)

    @property
    def is_link(self) -> bool:
        return stat.S_ISLNK(self.mode)

    @property
    def is_elsewhere(self) -> bool:
        return not self.links


_NO_XATTRS = msgspec.msgpack.encode([FORMAT_VERSION, {}])
_PLAIN_BYTES = _NUMBERS.size + len(_NO_XATTRS)  # of most of them


def encode_inode(inode: Inode) -> bytes:
    version = VERSION_WITH_BLOCKS if inode.has_blocks else FORMAT_VERSION
    return _NUMBERS.pack(*inode[:12]) + msgspec.msgpack.encode([version, inode.xattrs])


def decode_inode(meta: bytes, where: str) -> Inode:
    """Raise Corrupt or UnknownFormat."""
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


def name_of_other(inode: Inode) -> Inode:
    """What an entry says whose inode is at `i`."""
    return Inode(inode.ino, stat.S_IFMT(inode.mode), links=0)


def decode_watermark(meta: bytes) -> int | None:
    """Return the highest range ever claimed, from the metadata of `TREE_KEY`; None if it is not recorded."""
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
    return b"e" + directory.to_bytes(8, "big")


def entry_key(directory: int, name: bytes) -> bytes:
    return directory_prefix(directory) + name


def inode_key(ino: int) -> bytes:
    return b"i" + ino.to_bytes(8, "big")


def span_prefix(data: int) -> bytes:
    return b"d" + data.to_bytes(8, "big")


def span_key(data: int, span: int) -> bytes:
    return span_prefix(data) + span.to_bytes(4, "big")


def block_key(data: int, span: int, block: int) -> bytes:
    return span_key(data, span) + block.to_bytes(1, "big")


def gone_key(ino: int) -> bytes:
    return b"g" + ino.to_bytes(8, "big")


def span_of(key: bytes) -> int:
    """Also of a block's key."""
    return int.from_bytes(key[9:13], "big")


def is_block(key: bytes) -> bool:
    """Or the key of a MiB."""
    return len(key) == _BLOCK_KEY_BYTES


_BLOCK_KEY_BYTES = len(block_key(0, 0, 0))


# --- paths


class HasPath(Protocol):
    """A path of a tree, as `tree / "a"` gives it. It is none of this machine, so not `os.PathLike`."""

    @property
    def pure(self) -> PurePosixPath: ...


AnyPath = str | os.PathLike[str] | HasPath


def text_of(path: AnyPath) -> str:
    """With the slash at its end, if it has one."""
    if isinstance(path, str):
        return path
    return os.fspath(path if isinstance(path, os.PathLike) else path.pure)


def names_of(path: str) -> list[bytes]:
    """The names on the way from the root; `..` stays. OSError for what no path can have."""
    encoded = os.fsencode(path)
    if b"\0" in encoded:
        raise ValueError("embedded null byte")
    if len(encoded) > PATH_BYTES_MAX:
        raise OSError(errno.ENAMETOOLONG, os.strerror(errno.ENAMETOOLONG), path)
    names = [name for name in encoded.split(b"/") if name not in (b"", b".")]
    if any(len(name) > NAME_BYTES_MAX for name in names):
        raise OSError(errno.ENAMETOOLONG, os.strerror(errno.ENAMETOOLONG), path)
    return names
