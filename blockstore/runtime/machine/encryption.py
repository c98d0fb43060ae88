"""Detection of dm-crypt, with or without LUKS, in the block devices under a file system.

Only /proc and /sys are read, so this needs no privileges and does not wait for a disk that hangs. A file
system counts as encrypted only if every path from it to a physical device passes through dm-crypt.
Encryption in the drive, the hypervisor or the file system itself is invisible here.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Final, Literal

from blockstore.runtime.machine.file_system_id import BOOT_ID, compute_file_system_id
from blockstore.runtime.machine.file_systems import MOUNTS

EncryptionState = Literal["encrypted", "partial", "unencrypted", "unknown"]

SYSFS = Path("/sys")
STACK_DEPTH_MAX: Final = 16

_ENCRYPTING: Final = tuple(
    f"CRYPT-{kind}-" for kind in ("LUKS1", "LUKS2", "PLAIN", "LOOPAES", "TCRYPT", "BITLK", "FVAULT2")
)
"""How cryptsetup starts the device mapper UUID of a device that it encrypts."""
_TRANSPARENT: Final = ("LVM-", "mpath-", "part", "CRYPT-INTEGRITY-", "CRYPT-VERITY-")
"""The same for mappings that are known not to encrypt. Only root can see what any other one does."""


def read_encryption(file_system_id: str) -> EncryptionState:
    """Return whether the mounted file system with this ID (see `read_file_system_id`) is encrypted."""
    try:
        boot = BOOT_ID.read_text().strip()
        for line in MOUNTS.read_text(errors="surrogateescape").split("\n"):
            before, separator, after = line.partition(" - ")
            if separator and compute_file_system_id(boot, number := before.split(" ")[2]) == file_system_id:
                kind, source = after.split(" ")[:2]
                devices = _read_btrfs_devices(source) if kind == "btrfs" else [SYSFS / "dev/block" / number]
                return _combine(_read_stack(device, STACK_DEPTH_MAX) for device in devices)
    except OSError:
        pass
    return "unknown"


def _read_btrfs_devices(source: str) -> list[Path]:
    """Return all devices of a btrfs file system, of which the mount table names only one."""
    for file_system in SYSFS.glob("fs/btrfs/*/devices"):
        devices = list(file_system.iterdir())
        for device in devices:
            if source in (f"/dev/{device.name}", f"/dev/mapper/{_read_attribute(device / 'dm/name')}"):
                return devices
    return []


def _read_stack(device: Path, depth_left: int) -> EncryptionState:
    """Return the state of a block device, given its directory in sysfs."""
    if not depth_left or not device.is_dir():
        return "unknown"
    if (device / "partition").exists():
        return _read_stack(device.resolve().parent, depth_left - 1)
    uuid = _read_attribute(device / "dm/uuid")
    if uuid.startswith(_ENCRYPTING):
        return "encrypted"
    below = [_read_stack(member, depth_left - 1) for member in (device / "slaves").iterdir()]
    if (device / "dm").exists() and not uuid.startswith(_TRANSPARENT):
        return "encrypted" if _combine(below) == "encrypted" else "unknown"
    if below:
        return _combine(below)
    # The backing file of a loop device may be on an encrypted file system.
    return "unknown" if (device / "loop").exists() else "unencrypted"


def _combine(members: Iterable[EncryptionState]) -> EncryptionState:
    """Return the state of something that spreads its data over these devices."""
    states = set(members)
    if "partial" in states or {"encrypted", "unencrypted"} <= states:
        return "partial"
    return states.pop() if len(states) == 1 else "unknown"


def _read_attribute(path: Path) -> str:
    try:
        return path.read_text(errors="surrogateescape").strip()
    except FileNotFoundError:
        return ""
