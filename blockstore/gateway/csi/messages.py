"""The messages and calls of CSI 1.x and of the kubelet's plugin registration.

Field names and numbers are those of the packages `csi.v1` and `pluginregistration`. Only the fields that the
driver uses are declared. Messages of the same shape share a class, and `Message` stands for the empty ones.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from enum import IntEnum
from typing import Annotated, Any, Final

from msgspec import field

from blockstore.gateway.csi.wire import Message

# --- Enums. Fields hold plain integers, because a caller may send a value that this release does not know.


class AccessMode(IntEnum):
    SINGLE_NODE_WRITER = 1
    SINGLE_NODE_READER_ONLY = 2
    MULTI_NODE_READER_ONLY = 3
    MULTI_NODE_SINGLE_WRITER = 4
    MULTI_NODE_MULTI_WRITER = 5
    SINGLE_NODE_SINGLE_WRITER = 6
    SINGLE_NODE_MULTI_WRITER = 7


class PluginService(IntEnum):
    CONTROLLER_SERVICE = 1


class VolumeExpansion(IntEnum):
    ONLINE = 1


class ControllerRpc(IntEnum):
    CREATE_DELETE_VOLUME = 1
    LIST_VOLUMES = 3
    GET_CAPACITY = 4
    CREATE_DELETE_SNAPSHOT = 5
    LIST_SNAPSHOTS = 6
    CLONE_VOLUME = 7
    EXPAND_VOLUME = 9
    SINGLE_NODE_MULTI_WRITER = 13


class NodeRpc(IntEnum):
    STAGE_UNSTAGE_VOLUME = 1
    GET_VOLUME_STATS = 2
    VOLUME_CONDITION = 4
    SINGLE_NODE_MULTI_WRITER = 5
    VOLUME_MOUNT_GROUP = 6


class UsageUnit(IntEnum):
    BYTES = 1
    INODES = 2


# --- Shared


class BoolValue(Message, frozen=True):
    value: Annotated[bool, 1] = False


class Timestamp(Message, frozen=True):
    seconds: Annotated[int, 1] = 0
    nanos: Annotated[int, 2] = 0


class EnumValue(Message, frozen=True):
    """A wrapper of one enum, which CSI nests in capabilities and access modes."""

    value: Annotated[int, 1] = 0


class MountVolume(Message, frozen=True):
    fs_type: Annotated[str, 1] = ""
    mount_flags: Annotated[tuple[str, ...], 2] = ()
    volume_mount_group: Annotated[str, 3] = ""


class VolumeCapability(Message, frozen=True):
    block: Annotated[Message | None, 1] = None
    mount: Annotated[MountVolume | None, 2] = None
    access_mode: Annotated[EnumValue | None, 3] = None


class RpcCapability(Message, frozen=True):
    """A capability of the Controller or Node service."""

    rpc: Annotated[EnumValue | None, 1] = None


class CapabilitiesResponse(Message, frozen=True):
    """The response to ControllerGetCapabilities and NodeGetCapabilities."""

    capabilities: Annotated[tuple[RpcCapability, ...], 1] = ()


# --- Identity


class GetPluginInfoResponse(Message, frozen=True):
    name: Annotated[str, 1] = ""
    vendor_version: Annotated[str, 2] = ""


class PluginCapability(Message, frozen=True):
    service: Annotated[EnumValue | None, 1] = None
    volume_expansion: Annotated[EnumValue | None, 2] = None


class GetPluginCapabilitiesResponse(Message, frozen=True):
    capabilities: Annotated[tuple[PluginCapability, ...], 1] = ()


class ProbeResponse(Message, frozen=True):
    ready: Annotated[BoolValue | None, 1] = None


# --- Controller


class CapacityRange(Message, frozen=True):
    required_bytes: Annotated[int, 1] = 0
    limit_bytes: Annotated[int, 2] = 0


class SnapshotSource(Message, frozen=True):
    snapshot_id: Annotated[str, 1] = ""


class VolumeSource(Message, frozen=True):
    volume_id: Annotated[str, 1] = ""


class VolumeContentSource(Message, frozen=True):
    snapshot: Annotated[SnapshotSource | None, 1] = None
    volume: Annotated[VolumeSource | None, 2] = None


class CsiVolume(Message, frozen=True):
    capacity_bytes: Annotated[int, 1] = 0
    volume_id: Annotated[str, 2] = ""
    volume_context: Annotated[dict[str, str], 3] = field(default_factory=dict)
    content_source: Annotated[VolumeContentSource | None, 4] = None


class CsiSnapshot(Message, frozen=True):
    size_bytes: Annotated[int, 1] = 0
    snapshot_id: Annotated[str, 2] = ""
    source_volume_id: Annotated[str, 3] = ""
    creation_time: Annotated[Timestamp | None, 4] = None
    ready_to_use: Annotated[bool, 5] = False


class CreateVolumeRequest(Message, frozen=True):
    name: Annotated[str, 1] = ""
    capacity_range: Annotated[CapacityRange | None, 2] = None
    volume_capabilities: Annotated[tuple[VolumeCapability, ...], 3] = ()
    parameters: Annotated[dict[str, str], 4] = field(default_factory=dict)
    volume_content_source: Annotated[VolumeContentSource | None, 6] = None
    mutable_parameters: Annotated[dict[str, str], 8] = field(default_factory=dict)


class VolumeEntry(Message, frozen=True):
    """The response to CreateVolume, and an entry of ListVolumesResponse."""

    volume: Annotated[CsiVolume | None, 1] = None


class DeleteVolumeRequest(Message, frozen=True):
    volume_id: Annotated[str, 1] = ""


class ValidateVolumeCapabilitiesRequest(Message, frozen=True):
    volume_id: Annotated[str, 1] = ""
    volume_context: Annotated[dict[str, str], 2] = field(default_factory=dict)
    volume_capabilities: Annotated[tuple[VolumeCapability, ...], 3] = ()
    parameters: Annotated[dict[str, str], 4] = field(default_factory=dict)
    mutable_parameters: Annotated[dict[str, str], 6] = field(default_factory=dict)


class ConfirmedCapabilities(Message, frozen=True):
    volume_context: Annotated[dict[str, str], 1] = field(default_factory=dict)
    volume_capabilities: Annotated[tuple[VolumeCapability, ...], 2] = ()
    parameters: Annotated[dict[str, str], 3] = field(default_factory=dict)


class ValidateVolumeCapabilitiesResponse(Message, frozen=True):
    confirmed: Annotated[ConfirmedCapabilities | None, 1] = None
    message: Annotated[str, 2] = ""


class ListVolumesRequest(Message, frozen=True):
    max_entries: Annotated[int, 1] = 0
    starting_token: Annotated[str, 2] = ""


class ListVolumesResponse(Message, frozen=True):
    entries: Annotated[tuple[VolumeEntry, ...], 1] = ()
    next_token: Annotated[str, 2] = ""


class GetCapacityRequest(Message, frozen=True):
    volume_capabilities: Annotated[tuple[VolumeCapability, ...], 1] = ()
    parameters: Annotated[dict[str, str], 2] = field(default_factory=dict)


class GetCapacityResponse(Message, frozen=True):
    available_capacity: Annotated[int, 1] = 0


class CreateSnapshotRequest(Message, frozen=True):
    source_volume_id: Annotated[str, 1] = ""
    name: Annotated[str, 2] = ""
    parameters: Annotated[dict[str, str], 4] = field(default_factory=dict)


class SnapshotEntry(Message, frozen=True):
    """The response to CreateSnapshot, and an entry of ListSnapshotsResponse."""

    snapshot: Annotated[CsiSnapshot | None, 1] = None


class DeleteSnapshotRequest(Message, frozen=True):
    snapshot_id: Annotated[str, 1] = ""


class ListSnapshotsRequest(Message, frozen=True):
    max_entries: Annotated[int, 1] = 0
    starting_token: Annotated[str, 2] = ""
    source_volume_id: Annotated[str, 3] = ""
    snapshot_id: Annotated[str, 4] = ""


class ListSnapshotsResponse(Message, frozen=True):
    entries: Annotated[tuple[SnapshotEntry, ...], 1] = ()
    next_token: Annotated[str, 2] = ""


class ControllerExpandVolumeRequest(Message, frozen=True):
    volume_id: Annotated[str, 1] = ""
    capacity_range: Annotated[CapacityRange | None, 2] = None
    volume_capability: Annotated[VolumeCapability | None, 4] = None


class ControllerExpandVolumeResponse(Message, frozen=True):
    capacity_bytes: Annotated[int, 1] = 0
    node_expansion_required: Annotated[bool, 2] = False


# --- Node


class NodeStageVolumeRequest(Message, frozen=True):
    volume_id: Annotated[str, 1] = ""
    staging_target_path: Annotated[str, 3] = ""
    volume_capability: Annotated[VolumeCapability | None, 4] = None
    volume_context: Annotated[dict[str, str], 6] = field(default_factory=dict)


class NodeUnstageVolumeRequest(Message, frozen=True):
    volume_id: Annotated[str, 1] = ""
    staging_target_path: Annotated[str, 2] = ""


class NodePublishVolumeRequest(Message, frozen=True):
    volume_id: Annotated[str, 1] = ""
    staging_target_path: Annotated[str, 3] = ""
    target_path: Annotated[str, 4] = ""
    volume_capability: Annotated[VolumeCapability | None, 5] = None
    readonly: Annotated[bool, 6] = False
    volume_context: Annotated[dict[str, str], 8] = field(default_factory=dict)


class NodeUnpublishVolumeRequest(Message, frozen=True):
    volume_id: Annotated[str, 1] = ""
    target_path: Annotated[str, 2] = ""


class NodeGetVolumeStatsRequest(Message, frozen=True):
    volume_id: Annotated[str, 1] = ""
    volume_path: Annotated[str, 2] = ""
    staging_target_path: Annotated[str, 3] = ""


class CsiVolumeUsage(Message, frozen=True):
    available: Annotated[int, 1] = 0
    total: Annotated[int, 2] = 0
    used: Annotated[int, 3] = 0
    unit: Annotated[int, 4] = 0


class VolumeCondition(Message, frozen=True):
    abnormal: Annotated[bool, 1] = False
    message: Annotated[str, 2] = ""


class NodeGetVolumeStatsResponse(Message, frozen=True):
    usage: Annotated[tuple[CsiVolumeUsage, ...], 1] = ()
    volume_condition: Annotated[VolumeCondition | None, 2] = None


class NodeGetInfoResponse(Message, frozen=True):
    node_id: Annotated[str, 1] = ""
    max_volumes_per_node: Annotated[int, 2] = 0


# --- Kubelet plugin registration


class PluginInfo(Message, frozen=True):
    type: Annotated[str, 1] = ""
    name: Annotated[str, 2] = ""
    endpoint: Annotated[str, 3] = ""
    supported_versions: Annotated[tuple[str, ...], 4] = ()


class RegistrationStatus(Message, frozen=True):
    plugin_registered: Annotated[bool, 1] = False
    error: Annotated[str, 2] = ""


# --- Calls


@dataclass(frozen=True, slots=True)
class CsiCall[RequestT: Message, ResponseT: Message]:
    """A unary gRPC method with its message types."""

    service: str
    name: str
    request_type: type[RequestT]
    response_type: type[ResponseT]

    @property
    def path(self) -> str:
        """The HTTP/2 path of the method."""
        return f"/{self.service}/{self.name}"

    def served_by(self, handler: Callable[[RequestT], ResponseT]) -> CsiRoute:
        """Pair the call with the function that answers it."""
        return CsiRoute(self, handler)


@dataclass(frozen=True, slots=True)
class CsiRoute:
    """A call and its handler, which runs in a thread of the server and may block."""

    call: CsiCall[Any, Any]
    handler: Callable[[Any], Message]


def rpc_capabilities(*rpcs: ControllerRpc | NodeRpc) -> CapabilitiesResponse:
    """Build the response that advertises these optional calls."""
    return CapabilitiesResponse(tuple(RpcCapability(EnumValue(rpc)) for rpc in rpcs))


_IDENTITY: Final = "csi.v1.Identity"
_CONTROLLER: Final = "csi.v1.Controller"
_NODE: Final = "csi.v1.Node"
_REGISTRATION: Final = "pluginregistration.Registration"

GET_PLUGIN_INFO: Final = CsiCall(_IDENTITY, "GetPluginInfo", Message, GetPluginInfoResponse)
GET_PLUGIN_CAPABILITIES: Final = CsiCall(
    _IDENTITY, "GetPluginCapabilities", Message, GetPluginCapabilitiesResponse
)
PROBE: Final = CsiCall(_IDENTITY, "Probe", Message, ProbeResponse)

CONTROLLER_GET_CAPABILITIES: Final = CsiCall(
    _CONTROLLER, "ControllerGetCapabilities", Message, CapabilitiesResponse
)
CREATE_VOLUME: Final = CsiCall(_CONTROLLER, "CreateVolume", CreateVolumeRequest, VolumeEntry)
DELETE_VOLUME: Final = CsiCall(_CONTROLLER, "DeleteVolume", DeleteVolumeRequest, Message)
VALIDATE_VOLUME_CAPABILITIES: Final = CsiCall(
    _CONTROLLER,
    "ValidateVolumeCapabilities",
    ValidateVolumeCapabilitiesRequest,
    ValidateVolumeCapabilitiesResponse,
)
LIST_VOLUMES: Final = CsiCall(_CONTROLLER, "ListVolumes", ListVolumesRequest, ListVolumesResponse)
GET_CAPACITY: Final = CsiCall(_CONTROLLER, "GetCapacity", GetCapacityRequest, GetCapacityResponse)
CREATE_SNAPSHOT: Final = CsiCall(_CONTROLLER, "CreateSnapshot", CreateSnapshotRequest, SnapshotEntry)
DELETE_SNAPSHOT: Final = CsiCall(_CONTROLLER, "DeleteSnapshot", DeleteSnapshotRequest, Message)
LIST_SNAPSHOTS: Final = CsiCall(_CONTROLLER, "ListSnapshots", ListSnapshotsRequest, ListSnapshotsResponse)
CONTROLLER_EXPAND_VOLUME: Final = CsiCall(
    _CONTROLLER, "ControllerExpandVolume", ControllerExpandVolumeRequest, ControllerExpandVolumeResponse
)

NODE_GET_CAPABILITIES: Final = CsiCall(_NODE, "NodeGetCapabilities", Message, CapabilitiesResponse)
NODE_GET_INFO: Final = CsiCall(_NODE, "NodeGetInfo", Message, NodeGetInfoResponse)
NODE_STAGE_VOLUME: Final = CsiCall(_NODE, "NodeStageVolume", NodeStageVolumeRequest, Message)
NODE_UNSTAGE_VOLUME: Final = CsiCall(_NODE, "NodeUnstageVolume", NodeUnstageVolumeRequest, Message)
NODE_PUBLISH_VOLUME: Final = CsiCall(_NODE, "NodePublishVolume", NodePublishVolumeRequest, Message)
NODE_UNPUBLISH_VOLUME: Final = CsiCall(_NODE, "NodeUnpublishVolume", NodeUnpublishVolumeRequest, Message)
NODE_GET_VOLUME_STATS: Final = CsiCall(
    _NODE, "NodeGetVolumeStats", NodeGetVolumeStatsRequest, NodeGetVolumeStatsResponse
)

GET_INFO: Final = CsiCall(_REGISTRATION, "GetInfo", Message, PluginInfo)
NOTIFY_REGISTRATION_STATUS: Final = CsiCall(
    _REGISTRATION, "NotifyRegistrationStatus", RegistrationStatus, Message
)
