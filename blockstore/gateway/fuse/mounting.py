"""Mounting and unmounting, with mount(2) as root and otherwise with `fusermount3` (package `fuse3`).

By default, the kernel admits only the user who mounted the tree, and permissions are not checked, because
that user has the same access without the mount. With `allow_other`, the kernel checks modes and owners.
"""

from __future__ import annotations

import array
import ctypes
import errno
import os
import shutil
import socket
import stat
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from blockstore.errors import InvalidRequest
from blockstore.gateway.fuse.mount_options import REMOUNT, format_flags
from blockstore.ids import KiB
from blockstore.trees.mount_description import TYPE
from blockstore.trees.mount_table import MountEntry, read_mount_table, read_mounts

DETACH = 2
ALLOW_OTHER = ",default_permissions,allow_other"
READ_AHEAD_BYTES = 512 * KiB
"""Size of the kernel's read-ahead for sequential reads. Its default is a quarter of this."""
_LIBC = ctypes.CDLL(None, use_errno=True)


class OwnMount:
    """The mount that this process makes on a directory, as opposed to others that appear there.

    Its device number identifies it only until its connection ends, because the kernel then reuses the number.
    """

    def __init__(self, directory: Path, read_ahead_bytes: int | None = None) -> None:
        """With `read_ahead_bytes`, mounting fails unless the kernel's read-ahead can be set to that size."""
        self._read_ahead_bytes = read_ahead_bytes
        self._directory, self._mount_point, self._device = directory, "", ""

    def mount(self, name: str, flags: int, *, allow_other: bool) -> int:
        """Mount like the function `mount`."""
        self._mount_point = os.path.realpath(self._directory)  # later, this would block on our own reply
        file = mount(self._directory, name, flags, allow_other=allow_other)
        self._device = read_mounts().get(self._mount_point, MountEntry()).device
        if self._read_ahead_bytes is not None:
            try:
                _write_read_ahead(self._device, self._read_ahead_bytes)
            except OSError as error:
                os.close(file)
                self.try_unmount(lazily=True)
                raise InvalidRequest(
                    f"Cannot set the kernel's read-ahead for {self._directory}: {error.strerror}. "
                    "Mount as root with a writable /sys, or omit --kernel-read-ahead."
                ) from error
        return file

    @property
    def device(self) -> str:
        """The device number, which its copies in other mount namespaces share."""
        return self._device

    def is_attached(self) -> bool:
        """Return True if it is on its directory in this mount namespace, possibly below another mount."""
        return any(
            (mount_point, entry.device) == (self._mount_point, self._device)
            for mount_point, entry in read_mount_table()
        )

    def is_topmost(self) -> bool:
        entry = read_mounts().get(self._mount_point)
        return entry is not None and entry.device == self._device

    def try_unmount(self, *, lazily: bool = False) -> bool:
        """Unmount it. Return False if it is in use, below another mount, or not on its directory."""
        if not self.is_topmost():
            return False
        try:
            unmount(Path(self._mount_point), lazily=lazily)
        except OSError as error:
            if error.errno != errno.EBUSY and self.is_topmost():
                raise
            return False
        return True


def mount(directory: Path, name: str, flags: int, *, allow_other: bool) -> int:
    """Mount on `directory` and return the `/dev/fuse` descriptor. Raise InvalidRequest on failure."""
    if not os.path.exists("/dev/fuse"):
        raise InvalidRequest(
            "/dev/fuse does not exist. Run `modprobe fuse`, or pass the device to the container."
        )
    _detach_dead_mount(directory)
    if not directory.is_dir():
        raise InvalidRequest(f"The mount point {directory} must be an existing directory.")
    if os.geteuid():
        return _mount_by_helper(directory, name, flags, allow_other=allow_other)
    mount_point = os.path.realpath(directory)  # after mounting, this would block on our own reply
    try:
        file = os.open("/dev/fuse", os.O_RDWR | os.O_CLOEXEC)
    except OSError as error:
        raise _mount_error(directory, f"failed to open /dev/fuse: {error.strerror}") from error
    options = f"fd={file},rootmode=40000,user_id=0,group_id=0"
    options += ALLOW_OTHER * allow_other
    target = os.fsencode(directory)
    if _LIBC.mount(name.encode(), target, TYPE.encode(), flags, options.encode()):
        os.close(file)
        raise _mount_error(directory, os.strerror(ctypes.get_errno()))
    set_read_ahead(read_mounts().get(mount_point, MountEntry()).device)
    return file


def remount(directory: Path, flags: int) -> None:
    """Change the flags of the tree that is mounted on `directory`."""
    if not is_tree_mounted(directory):
        raise InvalidRequest(f"No file tree is mounted on {directory}.")
    if _LIBC.mount(None, os.fsencode(directory), None, flags | REMOUNT, None):
        code = ctypes.get_errno()
        raise InvalidRequest(f"Cannot remount {directory}: {os.strerror(code)}.")


def set_read_ahead(device: str) -> None:
    """Try to raise the kernel's read-ahead size for MAJOR:MINOR. This fails in some containers."""
    with suppress(OSError):
        _write_read_ahead(device, READ_AHEAD_BYTES)


def _write_read_ahead(device: str, n_bytes: int) -> None:
    Path(f"/sys/class/bdi/{device}/read_ahead_kb").write_text(str(n_bytes // KiB))


def unmount(directory: Path, *, lazily: bool = False) -> None:
    """Unmount `directory`. Raise OSError with EBUSY if it is in use, unless `lazily` is set."""
    if os.geteuid():
        helper = _find_fusermount()
        result = subprocess.run(
            [helper, "-u", *["-z"] * lazily, "--", os.fspath(directory)],
            capture_output=True,
            text=True,
            check=False,
        )
        if result.returncode:
            code = errno.EBUSY if "busy" in result.stderr else errno.EINVAL
            raise OSError(code, result.stderr.strip() or os.strerror(code), os.fspath(directory))
    elif _LIBC.umount2(os.fsencode(directory), DETACH * lazily):
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code), os.fspath(directory))


def is_tree_mounted(directory: Path) -> bool:
    """Return True if a file tree is mounted on `directory`, even if its process has died."""
    return bool(read_tree_device(directory))


def read_tree_device(directory: Path) -> str:
    """Return MAJOR:MINOR of the file tree that is mounted on `directory`, or "" if there is none."""
    mounts = read_mounts()
    for resolve in (os.path.abspath, os.path.realpath):  # realpath may block on the mount's process
        if (entry := mounts.get(resolve(directory), MountEntry())).type == TYPE:
            return entry.device
    return ""


def is_device_alive(device: str) -> bool:
    """Return True if sysfs shows that a mount in any namespace, or an open file, keeps MAJOR:MINOR alive."""
    return os.path.exists(f"/sys/class/bdi/{device}")


def read_mount_points(device: str) -> Iterator[tuple[int, str]]:
    """Yield the mount points of a tree's device in the mount namespaces of all visible processes.

    Each comes with the lowest process ID in its namespace, or with 0 in the namespace of this process.
    """
    seen: set[str] = set()
    for pid in (0, *sorted(int(name) for name in os.listdir("/proc") if name.isdecimal())):
        process = str(pid or "self")
        with suppress(OSError):  # the process has exited or is hidden
            with open(f"/proc/{process}/mountinfo", errors="replace") as table:
                first_mount = table.readline()  # unlike ns/mnt, every user can read this identity
            if first_mount not in seen:
                for mount_point, entry in read_mount_table(process):
                    if (entry.device, entry.type) == (device, TYPE):
                        yield pid, mount_point
                seen.add(first_mount)


def _detach_dead_mount(directory: Path) -> None:
    """Detach the disconnected mount that a killed process left on `directory`, if there is one."""
    try:
        os.statvfs(directory)  # the kernel may answer stat from its cache
    except OSError as error:
        if error.errno in (errno.ENOTCONN, errno.ECONNABORTED):
            with suppress(OSError):
                unmount(directory, lazily=True)


def _mount_error(directory: Path, reason: str) -> InvalidRequest:
    """Build the error for a mount that the kernel or fusermount3 has refused."""
    error = InvalidRequest(f"Cannot mount on {directory}: {reason.rstrip('.')}.")
    if "/dev/fuse" in reason:
        error.next_step = (
            "Ask the administrator for read and write access to /dev/fuse, whose usual mode is 666. "
            "A container must be given the device."
        )
    else:
        error.next_step = (
            "Check that this user may mount there. Root needs CAP_SYS_ADMIN. Other users need write access "
            "to the directory, and for --allow-other the line user_allow_other in /etc/fuse.conf."
        )
    return error


def _find_fusermount() -> str:
    path = shutil.which("fusermount3") or shutil.which("fusermount")
    if path is None:
        raise InvalidRequest(
            "Mounting without root requires fusermount3. Install it (on Debian: apt-get install fuse3)."
        )
    return path


def _mount_by_helper(directory: Path, name: str, flags: int, *, allow_other: bool) -> int:
    """Mount with fusermount3, which opens `/dev/fuse` as root and passes the descriptor over a socket."""
    options = ",".join(
        [f"fsname={name},subtype=blockstore" + ALLOW_OTHER * allow_other, *format_flags(flags)]
    )
    parent_socket, child_socket = socket.socketpair(socket.AF_UNIX, socket.SOCK_STREAM)
    with parent_socket, child_socket:
        result = subprocess.run(
            [_find_fusermount(), "-o", options, "--", os.fspath(directory)],
            env={**os.environ, "_FUSE_COMMFD": str(child_socket.fileno())}, pass_fds=[child_socket.fileno()],
            capture_output=True, text=True, check=False,
        )  # fmt: skip
        if result.returncode:
            raise _mount_error(directory, result.stderr.strip())
        files = array.array("i")
        _, ancillary, _, _ = parent_socket.recvmsg(1, socket.CMSG_LEN(files.itemsize))
        files.frombytes(ancillary[0][2][: files.itemsize])
    os.set_inheritable(files[0], False)
    assert stat.S_ISCHR(os.fstat(files[0]).st_mode)
    return files[0]
