"""The node plugin's calls to the kernel: creating, binding, probing and removing mounts.

A mount is first prepared outside the directory hierarchy and then attached in one step, which needs Linux
5.12. This has two effects that mount(2) cannot give:

- If the plugin dies before that step, the kernel discards the mount. No path leads to a mount without a
  server.
- The mount already has its flags when it propagates to the host. A later remount would make only the copy in
  the plugin's container read-only.

A call that needs the mount's server runs in a child process, because only a fatal signal ends its wait.
"""

from __future__ import annotations

import ctypes
import errno
import os
import struct
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

from blockstore.gateway.csi.node import ALL_ATTRIBUTES, NodeMount, parse_mount_table
from blockstore.gateway.fuse.lost_writes import LOST_WRITES_XATTR
from blockstore.gateway.fuse.mounting import set_read_ahead
from blockstore.trees.mount_description import EXISTENCE_XATTR, NODE_LOCK_XATTR_PREFIX

_LIBC: Final = ctypes.CDLL(None, use_errno=True)
_OPEN_TREE, _MOVE_MOUNT, _FSOPEN, _FSCONFIG, _FSMOUNT, _MOUNT_SETATTR = 428, 429, 430, 431, 432, 442
"""System call numbers, which are the same on all supported architectures. Older C libraries lack wrappers."""
_CLOSE_ON_EXEC, _CLONE, _FROM_DESCRIPTOR = 1, 1, 4
_SET_FLAG, _SET_STRING, _CREATE = 0, 1, 6
_AT_FDCWD, _AT_SYMLINK_NOFOLLOW, _AT_EMPTY_PATH, _AT_STATX_DONT_SYNC = -100, 0x100, 0x1000, 0x4000
_PRIVATE: Final = 1 << 18
_STATX_DEVICE: Final = struct.Struct("136xII112x")

_CHECK_EXISTENCE: Final = f"""
os.getxattr(root, {EXISTENCE_XATTR!r})
"""
_LOCK_NODE: Final = f"""
os.getxattr(root, {NODE_LOCK_XATTR_PREFIX!r} + sys.argv[2].encode())
"""
_MEASURE: Final = f"""{_CHECK_EXISTENCE}
space, has_lost_writes = os.fstatvfs(root), False
try:
    os.getxattr(root, {LOST_WRITES_XATTR!r})
except OSError as error:
    has_lost_writes = error.errno in (errno.EIO, errno.ENOSPC)
print(space.f_blocks * space.f_frsize, space.f_bavail * space.f_frsize, int(has_lost_writes))
"""
_ASSIGN_GROUP: Final = """
group, status = int(sys.argv[2]), os.fstat(root)
if status.st_gid == group or not (status.st_gid or status.st_mode & 0o2000):
    if status.st_gid != group:
        os.fchown(root, -1, group)
    if ~status.st_mode & 0o2070:
        os.fchmod(root, status.st_mode & 0o7777 | 0o2070)
print(os.fstat(root).st_gid)
"""


def read_mount_table() -> list[NodeMount]:
    return parse_mount_table(Path("/proc/self/mountinfo").read_bytes())


class DetachedMount:
    """A mount that has no path yet. Closing it before `attach` discards it."""

    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor

    def __enter__(self) -> DetachedMount:
        return self

    def __exit__(self, *_: object) -> None:
        os.close(self.descriptor)

    def read_device(self) -> int:
        """Return the device number, without a request to the mount's server."""
        if not hasattr(_LIBC, "statx"):
            raise OSError(errno.ENOSYS, "the C library lacks statx, so use glibc 2.28 or musl 1.2.5")
        status = ctypes.create_string_buffer(_STATX_DEVICE.size)
        _check(_LIBC.statx(self.descriptor, b"", _AT_EMPTY_PATH | _AT_STATX_DONT_SYNC, 0, status))
        return os.makedev(*_STATX_DEVICE.unpack(status.raw))

    def attach(self, path: str, attributes: int) -> None:
        """Mount on `path`, above any existing mount, with exactly these `MOUNT_ATTR_*` flags."""
        # As a private mount it has no peers, so a mount that later covers it covers no other pod's.
        change = struct.pack("4Q", attributes, ALL_ATTRIBUTES, _PRIVATE, 0)
        _call(_MOUNT_SETATTR, self.descriptor, b"", _AT_EMPTY_PATH, change, len(change))
        _call(_MOVE_MOUNT, self.descriptor, b"", _AT_FDCWD, os.fsencode(path), _FROM_DESCRIPTOR)


@contextmanager
def create_mount(source: str, *, is_read_only: bool) -> Iterator[tuple[DetachedMount, int]]:
    """Yield a new FUSE mount for all users, and its `/dev/fuse` descriptor. Both are closed afterwards."""
    with ExitStack() as stack:
        fuse = os.open("/dev/fuse", os.O_RDWR | os.O_CLOEXEC)
        stack.callback(os.close, fuse)
        context = _call(_FSOPEN, b"fuse", _CLOSE_ON_EXEC)
        try:
            options = {"source": source, "subtype": "blockstore", "fd": str(fuse), "rootmode": "40000"}
            for key, value in {**options, "user_id": "0", "group_id": "0"}.items():
                _call(_FSCONFIG, context, _SET_STRING, key.encode(), value.encode(), 0)
            for flag in (b"default_permissions", b"allow_other", *[b"ro"] * is_read_only):
                _call(_FSCONFIG, context, _SET_FLAG, flag, None, 0)
            _call(_FSCONFIG, context, _CREATE, None, None, 0)
            mount = stack.enter_context(DetachedMount(_call(_FSMOUNT, context, _CLOSE_ON_EXEC, 0)))
        finally:
            os.close(context)
        device = mount.read_device()
        set_read_ahead(f"{os.major(device)}:{os.minor(device)}")
        yield mount, fuse


@contextmanager
def clone_mount(entry: NodeMount) -> Iterator[DetachedMount]:
    """Yield a bind mount of `entry`. Raise OSError if its path leads to another file system."""
    flags = _CLONE | os.O_CLOEXEC | _AT_SYMLINK_NOFOLLOW
    with DetachedMount(_call(_OPEN_TREE, _AT_FDCWD, os.fsencode(entry.path), flags)) as mount:
        if mount.read_device() != entry.device:
            raise OSError(errno.ENODEV, "The volume is no longer mounted", entry.path)
        yield mount


class RootDirectories:
    """Calls on the root directory of a mount.

    They raise OSError: ETIMEDOUT if it does not respond, ESTALE if its tree or snapshot was deleted, and
    ENOLCK if it has lost the node's lock.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._stuck: list[tuple[int, subprocess.Popen[bytes]]] = []
        """Killed children that still wait for a frozen server, by device. That device gets no new child."""

    def check_existence(self, entry: NodeMount, timeout_seconds: float) -> None:
        """Return when the store has confirmed that the mount's tree or snapshot exists."""
        self._run(entry, _CHECK_EXISTENCE, timeout_seconds)

    def lock_node(self, entry: NodeMount, mount_id: str, timeout_seconds: float) -> None:
        """Acquire the node's lock. Raise EAGAIN if another node has it."""
        self._run(entry, _LOCK_NODE, timeout_seconds, mount_id)

    def fetch_space(self, entry: NodeMount, timeout_seconds: float) -> tuple[int, int, bool]:
        """Return the total bytes, the available bytes, and whether the mount has lost written data."""
        total, available, has_lost_writes = self._run(entry, _MEASURE, timeout_seconds)
        return total, available, bool(has_lost_writes)

    def assign_group(self, entry: NodeMount, group: int, timeout_seconds: float) -> int:
        """Open the root directory to `group`, unless another group has claimed it. Return its group."""
        return self._run(entry, _ASSIGN_GROUP, timeout_seconds, str(group))[0]

    def _run(self, entry: NodeMount, body: str, timeout_seconds: float, *args: str) -> list[int]:
        timed_out = OSError(errno.ETIMEDOUT, "The mount does not respond")
        with self._lock:
            self._stuck = [(device, child) for device, child in self._stuck if child.poll() is None]
            if any(device == entry.device for device, _ in self._stuck):
                raise timed_out
        program = (
            "import errno, os, sys\ntry:\n"
            "    root = os.open('.', os.O_RDONLY, dir_fd=int(sys.argv[1]))"
            + body.replace("\n", "\n    ")
            + "\nexcept OSError as error:\n    sys.exit(error.errno)"
        )
        # The child works on a clone, which is verified to be the volume and does not keep the path busy.
        with clone_mount(entry) as mount:
            command = [sys.executable, "-I", "-S", "-c", program, str(mount.descriptor), *args]
            child = subprocess.Popen(command, stdout=subprocess.PIPE, pass_fds=[mount.descriptor])
        assert child.stdout is not None
        with child.stdout:
            try:
                output, _ = child.communicate(timeout=timeout_seconds)
            except subprocess.TimeoutExpired:
                child.kill()
                with self._lock:
                    self._stuck.append((entry.device, child))
                raise timed_out from None
        if child.returncode:
            code = child.returncode if child.returncode > 0 else errno.EINTR
            raise OSError(code, os.strerror(code))
        return [int(word) for word in output.split()]


def _call(number: int, *args: int | bytes | None) -> int:
    values = [ctypes.c_long(arg) if isinstance(arg, int) else arg for arg in (number, *args)]
    return _check(_LIBC.syscall(*values))


def _check(result: int) -> int:
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, "The CSI driver needs Linux 5.12" if code == errno.ENOSYS else os.strerror(code))
    return result
