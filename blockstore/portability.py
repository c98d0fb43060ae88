"""The system calls that differ between Linux with glibc, Linux with musl, and macOS (decision 0098).

Other modules use an optional facility, such as a file in `/proc`, only if it is present.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import mmap
import os
import resource
import socket
import stat
import struct
import sys
import termios
from collections.abc import Callable, Collection, Generator
from contextlib import ExitStack, contextmanager, suppress
from typing import Final

IS_MACOS: Final = sys.platform == "darwin"

O_DIRECT: Final[int] = getattr(os, "O_DIRECT", 0)
MAP_NORESERVE: Final = 0 if IS_MACOS else 0x4000
"""Commit memory when a page is written, not when it is mapped."""
HAS_BYTE_LOCKS: Final = not IS_MACOS
"""On macOS, a lock on a byte conflicts with `flock` on the same file."""
CAN_SKIP_HOLES: Final = not IS_MACOS
"""A copy skips what `SEEK_DATA` calls a hole, and no test has checked that answer on APFS."""
SOCKET_PATH_BYTES_MAX: Final = 103 if IS_MACOS else 107
DESCRIPTORS_MAX: Final = 10_240 if IS_MACOS else sys.maxsize
"""macOS can refuse a soft limit above OPEN_MAX, even if the hard limit is infinite."""

TCP_KEEPIDLE: Final[int] = getattr(socket, "TCP_KEEPALIVE" if IS_MACOS else "TCP_KEEPIDLE")
TCP_NOTSENT_LOWAT: Final[int] = getattr(socket, "TCP_NOTSENT_LOWAT", 25)
"""Builds of Python for an old Linux lack the name."""

SYSTEM_NAMES: Final = frozenset(
    {"lost+found", ".DS_Store", ".fseventsd", ".Spotlight-V100", ".TemporaryItems", ".Trashes"}
)
"""What mkfs and macOS put into a directory that its user takes for empty."""
ENOATTR: Final[int] = getattr(errno, "ENOATTR", errno.ENODATA)
"""The error for an extended attribute that does not exist."""

# From linux/falloc.h.
_KEEP_SIZE, _PUNCH_HOLE = 1, 2
# From Apple's fcntl.h, unistd.h, xattr.h, un.h, ucred.h, socket.h and acl.h.
_F_PUNCHHOLE = 99
_SYNC_VOLUME_FULLSYNC, _SYNC_VOLUME_WAIT = 1, 2
_XATTR_NOFOLLOW = 1
_SOL_LOCAL, _LOCAL_PEERCRED, _LOCAL_PEERPID, _XUCRED_BYTES = 0, 1, 2, 76
_SO_NWRITE = 0x1024
_ACL_TYPE_EXTENDED = 0x100

_USER_NAMESPACE = "user."


def _call_c(name: str, *args: object) -> int:
    """Call a function of the C library that returns -1 and sets `errno` on failure."""
    function = getattr(ctypes.CDLL(None, use_errno=True), name)
    while (result := function(*args)) < 0:
        if (code := ctypes.get_errno()) != errno.EINTR:
            raise OSError(code, os.strerror(code))
    return int(result)


def is_system_name(name: str) -> bool:
    """Return True for `SYSTEM_NAMES`, and for the files in which macOS keeps attributes on foreign disks."""
    return name in SYSTEM_NAMES or name.startswith("._")


def is_system_path(path: str) -> bool:
    """Return True if any component of a relative path is a system name."""
    return any(map(is_system_name, path.split("/")))


def is_disk(path: str, mode: int) -> bool:
    """Return True for a block device, and for a raw disk of macOS, which is a character device."""
    return stat.S_ISBLK(mode) or (stat.S_ISCHR(mode) and os.path.realpath(path).startswith("/dev/rdisk"))


# --- durability


def sync_file(fd: int) -> None:
    """Make a file or directory durable. On macOS, `fsync` would leave it in the drive's cache."""
    if sys.platform == "darwin":
        try:
            fcntl.fcntl(fd, fcntl.F_FULLFSYNC)
        except OSError as error:
            if error.errno in (errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY):
                error.strerror = "the file system cannot flush its drive (F_FULLFSYNC), so use APFS"
            raise
    else:
        os.fsync(fd)


def sync_data(fd: int) -> None:
    """Make a file's content and size durable."""
    if sys.platform == "darwin":
        sync_file(fd)
    else:
        os.fdatasync(fd)


def sync_file_system(fd: int) -> None:
    """Make everything on the file system of `fd` durable."""
    if sys.platform == "darwin":
        if code := _call_c("fsync_volume_np", fd, _SYNC_VOLUME_FULLSYNC | _SYNC_VOLUME_WAIT):
            raise OSError(code, os.strerror(code))
        sync_file(fd)
    else:
        _call_c("syncfs", fd)


# --- disk space


def preallocate(fd: int, offset: int, length: int) -> None:
    """Reserve space for a range. This does nothing on macOS, which reserves only at the end of a file."""
    if sys.platform != "darwin":
        _fallocate(fd, 0, offset, length)


def punch_hole(fd: int, offset: int, length: int) -> None:
    """Deallocate a range of whole blocks."""
    if sys.platform == "darwin":
        fcntl.fcntl(fd, _F_PUNCHHOLE, struct.pack("IIqq", 0, 0, offset, length))
    else:
        _fallocate(fd, _KEEP_SIZE | _PUNCH_HOLE, offset, length)


def _fallocate(fd: int, mode: int, offset: int, length: int) -> None:
    # The offsets of musl always have 64 bits, and it has no second name for the function.
    name = "fallocate64" if hasattr(ctypes.CDLL(None), "fallocate64") else "fallocate"
    _call_c(name, fd, mode, ctypes.c_int64(offset), ctypes.c_int64(length))


# --- memory and the page cache

# Builds of Python for an old C library, such as conda-forge's, cannot pass flags to `os.preadv`.
_preadv2 = getattr(ctypes.CDLL(None, use_errno=True), "preadv64v2", None)
_RWF_NOWAIT, _IOVEC, _NoBytes = 8, struct.Struct("PN"), ctypes.c_char * 0


def read_cached(fd: int, into: memoryview | bytearray, offset: int) -> int:
    """Read what is cached and return the number of bytes.

    Raises:
        BlockingIOError: The data is not cached.
        OSError: With EOPNOTSUPP if the file system or the C library cannot do this.
    """
    if hasattr(os, "RWF_NOWAIT"):
        return os.preadv(fd, (into,), offset, _RWF_NOWAIT)
    if _preadv2 is None:
        raise OSError(errno.EOPNOTSUPP, os.strerror(errno.EOPNOTSUPP))
    vector = _IOVEC.pack(ctypes.addressof(_NoBytes.from_buffer(into)), len(into))
    n_bytes: int = _preadv2(fd, vector, 1, ctypes.c_int64(offset), _RWF_NOWAIT)
    if n_bytes < 0:
        raise OSError(code := ctypes.get_errno(), os.strerror(code))
    return n_bytes


def prefetch(fd: int, offset: int, length: int) -> None:
    """Start loading a range into the page cache, where that is possible."""
    if sys.platform != "darwin":
        os.posix_fadvise(fd, offset, length, os.POSIX_FADV_WILLNEED)


def evict(fd: int, offset: int = 0, length: int = 0) -> None:
    """Ask the kernel to drop a range, or the whole file, from the page cache. It may ignore that."""
    if sys.platform != "darwin":
        with suppress(OSError):
            os.posix_fadvise(fd, offset, length, os.POSIX_FADV_DONTNEED)


def prefer_huge_pages(buffer: mmap.mmap) -> None:
    if sys.platform != "darwin":
        with suppress(AttributeError, OSError):  # The system has no transparent huge pages.
            buffer.madvise(mmap.MADV_HUGEPAGE)


# --- extended attributes: those of macOS have no namespaces, and appear in `user.`; no call follows a symlink


def list_xattrs(file: str | int) -> list[str]:
    if sys.platform == "darwin":
        names = _read_sized(lambda into, size: _call_xattr("listxattr", file, into, size))
        return [_USER_NAMESPACE + os.fsdecode(name) for name in names.split(b"\0")[:-1]]
    return os.listxattr(file, follow_symlinks=isinstance(file, int))


def get_xattr(file: str | int, name: str) -> bytes:
    if sys.platform == "darwin":
        return _read_sized(
            lambda into, size: _call_xattr("getxattr", file, _strip_namespace(name), into, size, 0)
        )
    return os.getxattr(file, name, follow_symlinks=isinstance(file, int))


def set_xattr(file: str | int, name: str, value: bytes) -> None:
    if sys.platform == "darwin":
        _call_xattr("setxattr", file, _strip_namespace(name), bytes(value), ctypes.c_size_t(len(value)), 0)
    else:
        os.setxattr(file, name, value, follow_symlinks=isinstance(file, int))


def remove_xattr(file: str | int, name: str) -> None:
    if sys.platform == "darwin":
        _call_xattr("removexattr", file, _strip_namespace(name))
    else:
        os.removexattr(file, name, follow_symlinks=isinstance(file, int))


def _strip_namespace(name: str) -> bytes:
    if not name.startswith(_USER_NAMESPACE) or "\0" in name:
        raise OSError(errno.ENOTSUP, "macOS has no such attributes")
    return os.fsencode(name.removeprefix(_USER_NAMESPACE))


def _call_xattr(function: str, file: str | int, *args: object) -> int:
    if isinstance(file, int):
        return _call_c(f"f{function}", file, *args, 0)
    return _call_c(function, os.fsencode(file), *args, _XATTR_NOFOLLOW)


def _read_sized(read: Callable[[object, ctypes.c_size_t], int]) -> bytes:
    """Call `read` without a buffer for the size of its result, and then for the result."""
    buffer = ctypes.create_string_buffer(read(None, ctypes.c_size_t(0)) + 1)
    n_bytes = read(buffer, ctypes.c_size_t(len(buffer)))
    return buffer.raw[:n_bytes]


def read_macos_acl(path: str) -> list[str]:
    """Return the entries of a file's macOS ACL, as TYPE:UUID:NAME:ID:FLAGS:PERMISSIONS. Linux has none."""
    if not IS_MACOS:
        return []
    library = ctypes.CDLL(None, use_errno=True)
    library.acl_get_link_np.restype = library.acl_to_text.restype = ctypes.c_void_p
    with ExitStack() as allocations:

        def adopt(address: int | None) -> ctypes.c_void_p:
            if not address:
                raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), path)
            allocations.callback(library.acl_free, pointer := ctypes.c_void_p(address))
            return pointer

        acl = library.acl_get_link_np(os.fsencode(path), _ACL_TYPE_EXTENDED)
        if not acl and ctypes.get_errno() in (errno.ENOENT, errno.ENOTSUP, errno.EOPNOTSUPP):
            return []
        _header, *entries = ctypes.string_at(adopt(library.acl_to_text(adopt(acl), None))).splitlines()
        return [os.fsdecode(entry) for entry in entries]


# --- sockets


@contextmanager
def short_path(path: str) -> Generator[str]:
    """Yield an alias for `path` that is short enough for a Unix socket address."""
    if len(os.fsencode(path)) <= SOCKET_PATH_BYTES_MAX:
        yield path
        return
    directory, name = os.path.split(path)
    if sys.platform == "darwin":
        import tempfile

        with tempfile.TemporaryDirectory(dir="/tmp") as private:  # TMPDIR may be too long itself.
            os.symlink(os.path.realpath(directory), f"{private}/d")
            yield f"{private}/d/{name}"
    else:
        fd = os.open(directory, os.O_PATH | os.O_DIRECTORY)
        try:
            yield f"/proc/self/fd/{fd}/{name}"
        finally:
            with suppress(OSError):
                os.close(fd)


def peer_process(sock: socket.socket) -> tuple[int, int]:
    """Return the PID and UID of a Unix socket's peer.

    The PID is 0 for a process that is invisible from this container. An unknown UID is -1.
    """
    pid, uid = 0, -1
    if sys.platform == "darwin":
        with suppress(OSError):  # The peer has disconnected.
            _, uid = struct.unpack_from("II", sock.getsockopt(_SOL_LOCAL, _LOCAL_PEERCRED, _XUCRED_BYTES))
            pid = sock.getsockopt(_SOL_LOCAL, _LOCAL_PEERPID)
    else:
        pid, uid, _ = struct.unpack("3i", sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
    return pid, uid


def read_send_queue_bytes(sock: socket.socket) -> int:
    """Return the length of the kernel's send queue of a TCP socket."""
    if sys.platform == "darwin":
        return sock.getsockopt(socket.SOL_SOCKET, _SO_NWRITE)
    return int(struct.unpack("i", fcntl.ioctl(sock, termios.TIOCOUTQ, bytes(4)))[0])


# --- this process


def read_affinity() -> set[int]:
    """Return the CPUs that this process may use, or none if it cannot choose them."""
    if sys.platform == "darwin":
        return set()
    return os.sched_getaffinity(0)


def set_affinity(cpus: Collection[int]) -> None:
    """Try to restrict all current and future threads of this process to `cpus`."""
    if sys.platform != "darwin":
        with suppress(OSError):
            for thread in os.listdir("/proc/self/task"):
                with suppress(ProcessLookupError):  # The thread has exited.
                    os.sched_setaffinity(int(thread), cpus)


def read_resident_bytes() -> int:
    """Return this process's resident memory, or its peak on macOS."""
    if sys.platform == "darwin":
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    with open("/proc/self/statm", "rb") as file:
        return int(file.read().split()[1]) * resource.getpagesize()


def count_descriptors() -> int:
    return len(os.listdir("/dev/fd" if IS_MACOS else "/proc/self/fd")) - 1  # One belongs to the listing.
