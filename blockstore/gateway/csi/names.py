"""The driver's name, the IDs of volumes and snapshots, and the volume capabilities that it supports."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from blockstore.errors import InvalidRequest
from blockstore.gateway.csi.errors import CsiError, StatusCode
from blockstore.gateway.csi.messages import AccessMode, VolumeCapability
from blockstore.models.bucket import check_snapshot_name, check_volume_name

DRIVER_NAME: Final = "blockstore.csi"

READ_ONLY_MODES: Final = frozenset({AccessMode.SINGLE_NODE_READER_ONLY, AccessMode.MULTI_NODE_READER_ONLY})
_FS_TYPES: Final = ("", "blockstore", "fuse.blockstore")


@dataclass(frozen=True, slots=True)
class VolumeHandle:
    """The ID of a volume (`TREE` or `TREE@SNAPSHOT`) or of a snapshot (`TREE@SNAPSHOT`)."""

    tree: str
    snapshot: str | None = None

    def __str__(self) -> str:
        return self.tree if self.snapshot is None else f"{self.tree}@{self.snapshot}"


def parse_handle(text: str) -> VolumeHandle:
    """Parse the ID of a volume or snapshot.

    Raises:
        CsiError: NOT_FOUND, because nothing can have this ID. IDs are opaque to the caller, so CSI does not
            distinguish a malformed one from an unknown one.
    """
    tree, separator, snapshot = text.partition("@")
    try:
        check_volume_name("file tree", tree)
        if separator:
            check_snapshot_name(snapshot)
    except InvalidRequest:
        raise CsiError(
            StatusCode.NOT_FOUND, f"{text[:200]!r} is not an ID of the form TREE or TREE@SNAPSHOT."
        ) from None
    return VolumeHandle(tree, snapshot if separator else None)


def find_unsupported(capability: VolumeCapability) -> str | None:
    """Return why no volume can have this capability, or None if it is supported.

    Raises:
        CsiError: INVALID_ARGUMENT, because the access type or the access mode is missing.
    """
    if (capability.block is None) == (capability.mount is None) or capability.access_mode is None:
        raise CsiError(
            StatusCode.INVALID_ARGUMENT, "A volume capability needs one access type and an access mode."
        )
    if capability.mount is None:
        return "Block access is not supported. Use `volumeMode: Filesystem`."
    if capability.mount.fs_type not in _FS_TYPES:
        return f"The file system type {capability.mount.fs_type!r} is not supported. Omit `fsType`."
    if capability.access_mode.value not in set(AccessMode):
        return f"The access mode {capability.access_mode.value} is not supported."
    return None


def access_mode_of(capability: VolumeCapability | None) -> AccessMode:
    """Return the access mode of a capability. Raise INVALID_ARGUMENT if it is missing or unsupported."""
    if capability is None:
        raise CsiError(StatusCode.INVALID_ARGUMENT, "The field volume_capability is required.")
    if reason := find_unsupported(capability):
        raise CsiError(StatusCode.INVALID_ARGUMENT, reason)
    assert capability.access_mode is not None
    return AccessMode(capability.access_mode.value)
