"""Properties of mounted file systems, and warnings about those whose locks or syncs are unsafe for a store.

The type comes from the kernel's mount table, and only types known to be unsafe cause a warning. It is logged,
because under `python -W error` the `warnings` module would crash an embedded node. To suppress it, silence
the logger `blockstore.file_system`.
"""

from __future__ import annotations

import fcntl
import logging
import os
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Final

log = logging.getLogger("blockstore.file_system")

MOUNTS = Path("/proc/self/mountinfo")

_FS_IOC_GETFLAGS: Final = 0x80086601
_UNCOMPRESSED_FLAGS: Final = 0x800000 | 0x400
"""FS_NOCOW_FL and FS_NOCOMP_FL, which `chattr +C` and `chattr +m` set."""

_LOCK_LOST = (
    "a long network outage can release the store's lock and let another machine write at the same time"
)
_LOCK_LOCAL = "locks apply only to this machine, so another machine can write at the same time"

UNRELIABLE: Final = {
    "nfs": f"{_LOCK_LOST}. With an `async` export, the server can also lose acknowledged writes",
    "nfs4": f"{_LOCK_LOST}. With an `async` export, the server can also lose acknowledged writes",
    "cifs": _LOCK_LOST,
    "smb3": _LOCK_LOST,
    "9p": _LOCK_LOCAL,
    "virtiofs": _LOCK_LOCAL,
    "fuse.sshfs": _LOCK_LOCAL,
    "fuse.rclone": _LOCK_LOCAL,
    "fuse.s3fs": _LOCK_LOCAL,
    "fuse.gcsfuse": _LOCK_LOCAL,
}
"""Why a store is unsafe on each file system type, named as in /proc/mounts.

See flock(2), fcntl(2) and exports(5) for the first four. On the others, flock is local to each machine.
"""


def warn_if_unreliable(paths: Iterable[str | os.PathLike[str]]) -> None:
    """Log one warning for each unsafe file system type among the paths."""
    for reason, path in {reason: path for path in paths if (reason := describe_unreliable(path))}.items():
        log.warning("%s is on %s.", path, reason)


def describe_unreliable(path: str | os.PathLike[str]) -> str:
    """Describe the path's unsafe file system in words that follow "is on", or return ""."""
    kind = file_system_type(path)
    return f"a file system of type {kind}: {UNRELIABLE[kind]}" if kind in UNRELIABLE else ""


def file_system_type(path: str | os.PathLike[str]) -> str:
    """Return the path's file system type, such as `ext4`, or "" if it is unknown."""
    try:
        return find_mount_type(os.stat(path).st_dev, MOUNTS.read_text(errors="surrogateescape").splitlines())
    except OSError:
        return ""


def is_compressing(path: str | os.PathLike[str]) -> bool:
    """Return True if a directory is on btrfs with `compress` or `compress-force`, and does not opt out."""
    try:
        lines = MOUNTS.read_text(errors="surrogateescape").splitlines()
        mounts = [line.partition(" - ") for line in lines if " - btrfs " in line and ",compress" in line]
        if not mounts:
            return False
        # Each subvolume has a device number of its own, which the table does not list.
        descriptor = os.open(path, os.O_RDONLY)
        try:
            details = Path(f"/proc/self/fdinfo/{descriptor}").read_text().splitlines()
            flags = int.from_bytes(fcntl.ioctl(descriptor, _FS_IOC_GETFLAGS, bytes(8))[:4], sys.byteorder)
        finally:
            os.close(descriptor)
    except OSError:
        return False
    return not flags & _UNCOMPRESSED_FLAGS and any(
        f"mnt_id:\t{before.split(' ')[0]}" in details for before, _, _ in mounts
    )


def mounted_tree_name(path: str | os.PathLike[str]) -> str:
    """Return the name of the file tree whose mount holds the path, or ""."""
    try:
        mount = _find_mount(os.stat(path).st_dev, MOUNTS.read_text(errors="surrogateescape").splitlines())
    except OSError:
        return ""
    return mount[1] if mount[0] == "fuse.blockstore" else ""


def find_mount_type(device: int, mounts: Iterable[str]) -> str:
    """Find a device's file system type in the lines of `mountinfo` (proc(5)), or return ""."""
    return _find_mount(device, mounts)[0]


def _find_mount(device: int, mounts: Iterable[str]) -> list[str]:
    """Find the type, source and options of a device's mount. They are empty if it has none."""
    device_id = f"{os.major(device)}:{os.minor(device)}"
    for line in mounts:
        before, _, after = line.partition(" - ")
        if before.split(" ")[2] == device_id:
            return after.split(" ")
    return ["", "", ""]
