"""The FUSE kernel protocol: opcodes, structures and encoders, following `linux/fuse.h`.

A request consists of a header, a fixed part, and usually names or data. A reply consists of a header and
either a fixed part or data. Integers use native byte order.
"""

from __future__ import annotations

import stat
from struct import Struct
from typing import Final, NamedTuple

from blockstore.ids import KiB, MiB
from blockstore.models.tree import Inode

VERSION: Final = (7, 31)
"""The protocol version, supported by Linux 5.4 and later."""

WRITE_BYTES_MAX: Final = MiB
REQUEST_BYTES_MAX: Final = WRITE_BYTES_MAX + 64 * KiB
"""Size of the receive buffer. The kernel requires it to exceed the largest write."""

IN_HEADER = Struct("=IIQQIIII")  # length, opcode, unique, node, uid, gid, pid, padding
OUT_HEADER = Struct("=IiQ")  # length, -errno, unique


class FuseOp:
    """The supported opcodes. Any other gets ENOSYS, after which the kernel stops sending it."""

    LOOKUP, FORGET, GETATTR, SETATTR, READLINK, SYMLINK = 1, 2, 3, 4, 5, 6
    MKNOD, MKDIR, UNLINK, RMDIR, RENAME, LINK, OPEN, READ, WRITE, STATFS = (
        8,
        9,
        10,
        11,
        12,
        13,
        14,
        15,
        16,
        17,
    )
    RELEASE, FSYNC, SETXATTR, GETXATTR, LISTXATTR, REMOVEXATTR, FLUSH, INIT = 18, 20, 21, 22, 23, 24, 25, 26
    OPENDIR, READDIR, RELEASEDIR, FSYNCDIR, GETLK, SETLK, SETLKW = 27, 28, 29, 30, 31, 32, 33
    ACCESS, CREATE, INTERRUPT, DESTROY, BATCH_FORGET, FALLOCATE = 34, 35, 36, 38, 42, 43
    READDIRPLUS, RENAME2, LSEEK, COPY_FILE_RANGE = 44, 45, 46, 47


# --- fixed parts of requests

INIT_IN = Struct("=IIII")  # major, minor, read ahead, flags
INIT_MORE_IN = Struct("=I")  # extended flags, since Linux 5.17
GETATTR_IN = Struct("=IIQ")  # flags, padding, handle
SETATTR_IN = Struct("=IIQQQQQQIIIIIIII")
"""The layout of `fuse_setattr_in`.

Fields: valid, padding, handle, size, lock owner, atime, mtime, ctime, their nanoseconds, mode, padding, uid,
gid, padding.
"""
ACCESS_IN = Struct("=II")  # access mask, padding
MKNOD_IN = Struct("=IIII")  # mode, device, umask, padding
MKDIR_IN = Struct("=II")  # mode, umask
RENAME_IN = Struct("=Q")  # new directory
RENAME2_IN = Struct("=QII")  # new directory, flags, padding
LINK_IN = Struct("=Q")  # node
OPEN_IN = Struct("=II")  # flags, more flags
CREATE_IN = Struct("=IIII")  # flags, mode, umask, more flags
READ_IN = Struct("=QQIIQII")  # handle, offset, size, read flags, lock owner, flags, padding
WRITE_IN = Struct("=QQIIQII")  # handle, offset, size, write flags, lock owner, flags, padding
RELEASE_IN = Struct("=QIIQ")  # handle, flags, release flags, lock owner
FLUSH_IN = Struct("=QIIQ")  # handle, padding, padding, lock owner
FSYNC_IN = Struct("=QII")  # handle, flags, padding
FSYNC_DATA_ONLY = 1
SETXATTR_IN = Struct("=II")  # size, flags
SETXATTR_MORE_IN = Struct("=II")  # more flags, padding; only with SETXATTR_EXT
SETXATTR_CLEARS_SGID = 1
GETXATTR_IN = Struct("=II")  # size, padding
LOCK_IN = Struct("=QQQQIIII")  # handle, owner, start, end, type, pid, flags, padding
FALLOCATE_IN = Struct("=QQQII")  # handle, offset, length, mode, padding
LSEEK_IN = Struct("=QQII")  # handle, offset, whence, padding
COPY_IN = Struct("=QQQQQQQ")  # handle, offset, node, handle, offset, length, flags
HANDLE_IN = Struct("=Q")  # the common prefix of several requests
INTERRUPT_IN = Struct("=Q")
FORGET_IN = Struct("=Q")  # lookup count
FORGET_ONE = Struct("=QQ")  # node, lookup count

# --- fixed parts of replies

INIT_OUT = Struct("=IIIIHHIIHHI28x")
"""The layout of `fuse_init_out`.

Fields: major, minor, read-ahead, flags, maximum background requests, congestion threshold, maximum write
size, time granularity, maximum pages, padding, extended flags.
"""
ATTRIBUTES = Struct("=QQQqqqIIIIIIIIII")
"""The layout of `fuse_attr`.

Fields: inode number, size, blocks, atime, mtime, ctime, their nanoseconds, mode, links, uid, gid, device,
block size, flags.
"""
ENTRY_OUT = Struct("=QQQQII")  # node, generation, entry and attribute timeouts, their nanoseconds
ATTRIBUTES_OUT = Struct("=QII")  # cache timeout, its nanoseconds, padding
OPEN_OUT = Struct("=QII")  # handle, flags, padding
WRITE_CACHE: Final = 1  # a write flag: the kernel writes back pages of a memory mapping
WRITE_OUT = Struct("=II")  # bytes, padding
# Blocks, free, available, files, free files, block size, name length, fragment size, padding.
STATFS_OUT = Struct("=QQQQQIIII24x")
XATTR_OUT = Struct("=II")  # size, padding
LOCK_OUT = Struct("=QQII")  # start, end, type, pid
LSEEK_OUT = Struct("=Q")
EXPIRE_ONLY = 1
NAME_NOTICE = Struct("=QII")  # directory, name length, flags
DATA_NOTICE = Struct("=Qqq")  # node, offset, length (0 means all)
FORGET_DATA, FORGET_NAME = 2, 3
NAME_OUT = Struct("=QQII")  # inode number, next offset, name length, type

ASYNC_READ, POSIX_LOCKS, ATOMIC_O_TRUNC, BIG_WRITES, FLOCK_LOCKS = 1 << 0, 1 << 1, 1 << 3, 1 << 5, 1 << 10
READDIRPLUS, READDIRPLUS_AUTO, ASYNC_DIO, PARALLEL_DIROPS = 1 << 13, 1 << 14, 1 << 15, 1 << 18
EXPORT_SUPPORT, INIT_EXT = 1 << 4, 1 << 30
DIRECT_IO_ALLOW_MMAP = 1 << 4
"""An extended flag (Linux 6.6) that lets processes map files that they opened for appending."""
DONT_MASK, POSIX_ACL, SETXATTR_EXT = 1 << 6, 1 << 20, 1 << 29
ALLOW_IDMAP = 1 << 8
"""An extended flag (Linux 6.12) that permits idmapped mounts."""
UNKNOWN_ID = 0xFFFF_FFFF
"""With `ALLOW_IDMAP`, the uid and gid of every request that does not create an inode."""
MAX_PAGES, CACHE_SYMLINKS, HANDLE_KILLPRIV_V2 = 1 << 22, 1 << 23, 1 << 28

VALID_MODE, VALID_UID, VALID_GID, VALID_SIZE, VALID_ATIME, VALID_MTIME = (1 << bit for bit in range(6))
VALID_HANDLE, VALID_ATIME_NOW, VALID_MTIME_NOW = 1 << 6, 1 << 7, 1 << 8

GETATTR_HAS_HANDLE = 1
READ_HAS_OWNER = 2
"""The flag of a READ that goes directly to a process, and not into the page cache."""
OPEN_DIRECT_IO, OPEN_KEEP_CACHE, OPEN_CACHE_DIR, OPEN_NO_FLUSH = 1, 2, 8, 32
LOCK_IS_FLOCK = 1
RENAME_NOREPLACE, RENAME_EXCHANGE = 1, 2


class FuseRequest(NamedTuple):
    op: int
    unique: int
    node: int
    uid: int
    gid: int
    pid: int
    body: memoryview


def parse_request(data: memoryview) -> FuseRequest:
    """Parse one complete request from the kernel."""
    _, op, unique, node, uid, gid, pid, _ = IN_HEADER.unpack_from(data)
    return FuseRequest(op, unique, node, uid, gid, pid, data[IN_HEADER.size :])


def parse_names(body: memoryview, start: int = 0) -> list[bytes]:
    """Return the NUL-terminated names that begin at offset `start` of a request's body."""
    return bytes(body[start:]).split(b"\0")[:-1]


def parse_setxattr(body: memoryview) -> tuple[bytes, bytes, int, int]:
    """Return the name, the value, the flags of setxattr(2) and the additional flags of a SETXATTR request.

    Another server may have negotiated the layout. The longer one is recognized by its padding, because a name
    contains no NUL.
    """
    n_bytes, flags = SETXATTR_IN.unpack_from(body)
    value_start = len(body) - n_bytes
    name, more_flags = bytes(body[SETXATTR_IN.size : value_start - 1]), 0
    if b"\0" in name:
        name, more_flags = name[SETXATTR_MORE_IN.size :], SETXATTR_MORE_IN.unpack_from(name)[0]
    return name, bytes(body[value_start:]), flags, more_flags


def parse_umask(request: FuseRequest) -> int:
    """Return the umask of a request that creates an inode. The kernel may have applied it already."""
    if request.op == FuseOp.SYMLINK:
        return 0
    if request.op == FuseOp.MKDIR:
        return int(MKDIR_IN.unpack_from(request.body)[1])
    return int((CREATE_IN if request.op == FuseOp.CREATE else MKNOD_IN).unpack_from(request.body)[2])


def encode_reply(unique: int, *parts: bytes | memoryview) -> list[bytes | memoryview]:
    length = OUT_HEADER.size + sum(map(len, parts))
    return [OUT_HEADER.pack(length, 0, unique), *parts]


def encode_error(unique: int, code: int) -> list[bytes | memoryview]:
    return [OUT_HEADER.pack(OUT_HEADER.size, -code, unique)]


def encode_entry_invalidation(parent: int, name: bytes) -> list[bytes | memoryview]:
    """Encode a notification that expires a cached directory entry. Before Linux 6.2, it removes it."""
    body = NAME_NOTICE.pack(parent, len(name), EXPIRE_ONLY) + name + b"\0"
    return [OUT_HEADER.pack(OUT_HEADER.size + len(body), FORGET_NAME, 0), body]


def encode_inode_invalidation(node: int, start: int = 0) -> list[bytes | memoryview]:
    """Encode a notification that invalidates a file's attributes and its pages from offset `start`.

    A `start` of -1 invalidates only the attributes.
    """
    body = DATA_NOTICE.pack(node, start, 0)
    return [OUT_HEADER.pack(OUT_HEADER.size + len(body), FORGET_DATA, 0), body]


# --- encoding of inodes


def encode_attributes(inode: Inode, number: int) -> bytes:
    """Encode an inode as `fuse_attr`, with `number` as `st_ino`."""
    _, mode, uid, gid, size, links, mtime, ctime, atime, _, _, parent, *_ = inode
    return ATTRIBUTES.pack(
        number, size, -(-size // 512), atime // 10**9, mtime // 10**9, ctime // 10**9,
        atime % 10**9, mtime % 10**9, ctime % 10**9, mode, links, uid, gid,
        0 if stat.S_ISDIR(mode) else parent, 4_096, 0,
    )  # fmt: skip


def encode_entry(
    inode: Inode, node: int, seconds: int, name_seconds: float = 0, nanoseconds: int = 0, lookup_id: int = 0
) -> bytes:
    """Encode a lookup reply.

    The kernel may cache the entry and the attributes for `seconds`. `name_seconds` is a minimum for
    the entry alone, and `nanoseconds` is added for the attributes. `node` is both `st_ino` and the node ID,
    unless `lookup_id` replaces the latter.
    """
    fixed = ENTRY_OUT.pack(
        lookup_id or node, 0, max(seconds, int(name_seconds)), seconds, int(name_seconds % 1 * 1e9),
        nanoseconds,
    )  # fmt: skip
    return fixed + encode_attributes(inode, node)


def encode_negative_entry(seconds: int) -> bytes:
    """Encode a negative lookup reply that the kernel may cache for `seconds`."""
    return ENTRY_OUT.pack(0, 0, seconds, 0, 0, 0) + bytes(ATTRIBUTES.size)


def encode_dirent(name: bytes, number: int, mode: int, following: int) -> bytes:
    """Encode one entry of a directory listing as `fuse_dirent`."""
    fixed = NAME_OUT.pack(number, following, len(name), stat.S_IFMT(mode) >> 12)
    return fixed + name + bytes(-len(name) % 8)
