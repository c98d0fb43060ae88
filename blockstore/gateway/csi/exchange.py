"""The messages between the node plugin and the mounter.

Each message is one packet that holds a JSON object with the fields `version` and `type`. The two processes
are upgraded separately, so a later release must continue to speak this version. Unknown input is refused.
"""

from __future__ import annotations

import json
import re
from dataclasses import asdict, dataclass, fields
from typing import Final

from blockstore.errors import ProtocolViolation
from blockstore.gateway.csi.errors import StatusCode
from blockstore.gateway.csi.names import VolumeHandle

VERSION: Final = 1
MESSAGE_BYTES_MAX: Final = 32768
MOUNT_ID: Final = re.compile("[0-9a-f]{32}")


@dataclass(frozen=True, slots=True)
class StagedMount:
    """Describes the `/dev/fuse` descriptor that accompanies it. The receiver holds that descriptor too."""

    mount_id: str
    """Random. It also names the state directory of the mount's server."""
    tree: str
    snapshot: str
    """Empty for the tree itself."""
    is_alone: bool
    staging_path: str
    device: int
    """Identifies the mount and its bind mounts in the mount table, until the kernel ends the connection."""

    @property
    def volume_id(self) -> str:
        return str(VolumeHandle(self.tree, self.snapshot or None))


@dataclass(frozen=True, slots=True)
class Synced:
    """The sender has sent every descriptor that it held when the connection began."""


@dataclass(frozen=True, slots=True)
class Serve:
    """Asks the mounter to reply when the mount's first server is serving or has failed."""

    request_id: int
    mount_id: str


@dataclass(frozen=True, slots=True)
class Release:
    """Asks the mounter to reply when no server of this staging path, which is unmounted, is left."""

    request_id: int
    staging_path: str


@dataclass(frozen=True, slots=True)
class Reply:
    request_id: int
    status: int
    """The gRPC status code, which is 0 for success."""
    message: str


@dataclass(frozen=True, slots=True)
class Drop:
    """The mount will not be served again, so the receiver closes its descriptor."""

    mount_id: str


@dataclass(frozen=True, slots=True)
class Leave:
    """The sender wants to exit."""


@dataclass(frozen=True, slots=True)
class MayLeave:
    """The sender holds every descriptor, and keeps them until the receiver's successor has them."""


ExchangeMessage = StagedMount | Synced | Serve | Release | Reply | Drop | Leave | MayLeave

_TYPES: Final[dict[str, type[ExchangeMessage]]] = {
    "mount": StagedMount, "synced": Synced, "serve": Serve, "release": Release, "reply": Reply,
    "drop": Drop, "leave": Leave, "may_leave": MayLeave,
}  # fmt: skip
_TYPE_NAMES: Final = {message_type: name for name, message_type in _TYPES.items()}


def encode_exchange_message(message: ExchangeMessage) -> bytes:
    return json.dumps({"version": VERSION, "type": _TYPE_NAMES[type(message)], **asdict(message)}).encode()


def decode_exchange_message(packet: bytes) -> ExchangeMessage:
    """Decode a packet. Raise ProtocolViolation unless it is exactly a message of this version."""
    try:
        values = json.loads(packet)
    except ValueError, RecursionError:
        values = None
    if not isinstance(values, dict):
        raise ProtocolViolation("The message is not a JSON object.")
    version, name = values.pop("version", None), values.pop("type", None)
    if version != VERSION:
        raise ProtocolViolation(f"The message has version {version!r}, but this release speaks {VERSION}.")
    if not isinstance(name, str) or name not in _TYPES:
        raise ProtocolViolation(f"The message type {name!r} is unknown.")
    expected_types = {field.name: field.type for field in fields(_TYPES[name])}
    if {key: type(value).__name__ for key, value in values.items()} != expected_types:
        raise ProtocolViolation(f"The message {name!r} does not have the expected fields.")
    if "mount_id" in values and not MOUNT_ID.fullmatch(values["mount_id"]):
        raise ProtocolViolation(f"The mount ID {values['mount_id']!r} is invalid.")
    if values.get("status", 0) not in (0, *StatusCode):
        raise ProtocolViolation(f"The status {values['status']} is unknown.")
    return _TYPES[name](**values)
