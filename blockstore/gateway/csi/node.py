"""The node plugin's rules: which requests are valid, and what the mount table says about a volume.

The kubelet stages a volume ID once for all PersistentVolumes that name it. A staged tree is therefore always
writable, and each pod's bind mount carries that pod's flags.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from blockstore.errors import InvalidRequest
from blockstore.gateway.csi.errors import CsiError, StatusCode
from blockstore.gateway.csi.messages import AccessMode, VolumeCapability
from blockstore.gateway.csi.names import READ_ONLY_MODES, VolumeHandle, access_mode_of, parse_handle

FILE_SYSTEM_TYPE: Final = "fuse.blockstore"
READ_ONLY: Final = 0x1
FORCED_ATTRIBUTES: Final = 0x2 | 0x4
ALL_ATTRIBUTES: Final = 0xFF
"""The `MOUNT_ATTR_*` flags of mount_setattr(2) that the driver controls."""
_ATTRIBUTES: Final = {
    "ro": READ_ONLY, "nosuid": 0x2, "nodev": 0x4, "noexec": 0x8, "noatime": 0x10, "nodiratime": 0x80,
    "defaults": 0, "rw": 0, "exec": 0, "relatime": 0,
}  # fmt: skip
_KUBERNETES_CONTEXT: Final = ("csi.storage.k8s.io/", "storage.kubernetes.io/")
"""Prefixes of the volume attributes that Kubernetes adds itself."""
_ONE_TARGET_MODES: Final = frozenset(
    {AccessMode.SINGLE_NODE_WRITER, AccessMode.SINGLE_NODE_READER_ONLY, AccessMode.SINGLE_NODE_SINGLE_WRITER}
)
_ONE_NODE_MODES: Final = frozenset({AccessMode.SINGLE_NODE_WRITER, AccessMode.SINGLE_NODE_MULTI_WRITER})
"""The modes as which a kubelet passes `ReadWriteOnce`."""
_PATH_BYTES_MAX: Final = 4095
_GROUP_MAX: Final = 2**32 - 2


@dataclass(frozen=True, slots=True)
class NodeMount:
    """A line of the mount table."""

    path: str
    device: int
    volume_id: str | None
    """None for other file systems."""
    is_root: bool
    """False for a bind mount of a subdirectory."""
    attributes: int


@dataclass(frozen=True, slots=True)
class VolumeUse:
    """How a stage or publish request wants to use a volume."""

    handle: VolumeHandle
    is_alone: bool
    has_one_target: bool
    needs_node_lock: bool
    attributes: int
    group: int | None
    """The group that must be able to write in the root directory."""


def plan_use(
    volume_id: str, capability: VolumeCapability | None, context: Mapping[str, str], *, readonly: bool = False
) -> VolumeUse:
    """Validate a request. Raise CsiError for anything that the driver would otherwise have to ignore."""
    mode = access_mode_of(capability)
    assert capability is not None
    assert capability.mount is not None
    if unknown := sorted(key for key in context if not key.startswith(_KUBERNETES_CONTEXT)):
        raise _invalid(f"The volume attribute {unknown[0]!r} is unknown. This driver has no attributes.")
    attributes = FORCED_ATTRIBUTES | READ_ONLY * (readonly or mode in READ_ONLY_MODES)
    for flag in (flag for flags in capability.mount.mount_flags for flag in flags.split(",")):
        if flag not in _ATTRIBUTES:  # CSI forbids disclosing flags, because a value may be a secret.
            name = flag.partition("=")[0]
            raise _invalid(f"The mount option {name!r} is not supported. Use {', '.join(_ATTRIBUTES)}.")
        attributes |= _ATTRIBUTES[flag]
    group = capability.mount.volume_mount_group
    if group and not (re.fullmatch("[0-9]{1,10}", group) and int(group) <= _GROUP_MAX):
        raise _invalid(f"The mount group {group!r} is not a numeric group ID.")
    handle = parse_handle(volume_id)
    if handle.snapshot is not None and mode not in READ_ONLY_MODES:
        raise CsiError(
            StatusCode.FAILED_PRECONDITION, f"{handle} is a snapshot. Use the access mode ReadOnlyMany."
        )
    return VolumeUse(
        handle,
        is_alone=mode == AccessMode.SINGLE_NODE_SINGLE_WRITER,
        has_one_target=mode in _ONE_TARGET_MODES,
        needs_node_lock=mode in _ONE_NODE_MODES and not attributes & READ_ONLY,
        attributes=attributes,
        group=int(group) if group and not attributes & READ_ONLY else None,
    )


def check_path(path: str) -> str:
    """Return a request's path without trailing slashes. Raise INVALID_ARGUMENT unless it is absolute."""
    stripped = path.rstrip("/")
    is_plain = stripped.startswith("/") and not {".", ".."} & set(stripped.split("/"))
    if not is_plain or "\0" in path or len(path.encode()) > _PATH_BYTES_MAX:
        raise _invalid(f"{path[:200]!r} is not an absolute path without `.` and `..`.")
    return stripped


def parse_mount_table(text: bytes) -> list[NodeMount]:
    """Parse `/proc/self/mountinfo`, in which a mount follows those that it covers."""
    entries = []
    for line in text.split(b"\n")[:-1]:
        match = re.fullmatch(
            rb"\d+ \d+ (\d{1,4}):(\d{1,7}) ([^ ]*) ([^ ]+) ([^ ]+) .*?- ([^ ]+) ([^ ]*) .*", line
        )
        if match is None:
            raise InvalidRequest(f"The mount table has an unexpected line: {line[:200]!r}")
        root, path, options, file_system, source = (_unescape(field) for field in match.groups()[2:])
        entries.append(
            NodeMount(
                path,
                os.makedev(int(match[1]), int(match[2])),
                volume_id=source if file_system == FILE_SYSTEM_TYPE else None,
                is_root=root == "/",
                attributes=sum(_ATTRIBUTES.get(option, 0) for option in options.split(",")),
            )
        )
    return entries


def find_top(table: Iterable[NodeMount], path: str) -> NodeMount | None:
    """Return the mount that is visible at `path`, if that is a mount point."""
    return next((entry for entry in reversed(list(table)) if entry.path == path), None)


def find_binds(table: Iterable[NodeMount], device: int, *, besides: Iterable[str]) -> list[NodeMount]:
    """Return the mounts of a device, except those on the given paths."""
    excluded = set(besides)
    return [entry for entry in table if entry.device == device and entry.path not in excluded]


def _unescape(field: bytes) -> str:
    return os.fsdecode(re.sub(rb"\\([0-3][0-7]{2})", lambda match: bytes([int(match[1], 8)]), field))


def _invalid(message: str) -> CsiError:
    return CsiError(StatusCode.INVALID_ARGUMENT, message)
