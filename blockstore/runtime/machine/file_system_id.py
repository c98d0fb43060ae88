"""The identity of the file system that holds a path, comparable across processes and machines.

The device number from stat(2) differs between the subvolumes of one btrfs file system, so the number of the
mount's superblock is used instead (`mountinfo` in proc(5)). Bind mounts share it. Device numbers repeat on
other machines and change at a reboot, so the ID also covers the kernel's boot ID, which containers share.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterable
from pathlib import Path

from blockstore.runtime.machine.file_systems import MOUNTS

BOOT_ID = Path("/proc/sys/kernel/random/boot_id")


def read_file_system_id(path: str | os.PathLike[str]) -> str:
    """Return the ID of the path's file system, or "" if it is unknown. Symbolic links are followed."""
    try:
        boot = BOOT_ID.read_text().strip()
        descriptor = os.open(path, getattr(os, "O_PATH", os.O_RDONLY) | os.O_CLOEXEC)
        try:
            device = _read_device(descriptor)
        finally:
            os.close(descriptor)
    except OSError:
        return ""
    return compute_file_system_id(boot, device)


def compute_file_system_id(boot: str, device: str) -> str:
    """Return the ID of the file system whose superblock has the number `device` during this boot."""
    return hashlib.sha256(f"{boot} {device}".encode()).hexdigest()[:16]


def _read_device(descriptor: int) -> str:
    """Return the `major:minor` of an open file's superblock, or of the file if its mount is not listed."""
    details = Path(f"/proc/self/fdinfo/{descriptor}").read_text().splitlines()
    mounts = MOUNTS.read_text(errors="surrogateescape").split("\n")
    device = os.fstat(descriptor).st_dev
    return find_mount_device(details, mounts) or f"{os.major(device)}:{os.minor(device)}"


def find_mount_device(details: Iterable[str], mounts: Iterable[str]) -> str:
    """Find the `major:minor` of a file's mount, given the lines of `fdinfo` and `mountinfo`, or return ""."""
    mount = next((line.split()[1] for line in details if line.startswith("mnt_id:")), None)
    return next((line.split(" ")[2] for line in mounts if line.partition(" ")[0] == mount), "")
