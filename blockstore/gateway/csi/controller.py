"""The Controller service: validation of requests, expansion, listings and responses."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from blockstore.admin.usable_space import find_usable_space, list_classes
from blockstore.api.blocking import Store
from blockstore.codec.csi_record import CsiSnapshotRecord, CsiVolumeRecord
from blockstore.codec.messages import SnapshotRecord
from blockstore.control.state.group_table import REPLICAS_BY_DEFAULT
from blockstore.errors import Archived, NotFound
from blockstore.gateway.csi import controller_rules as rules
from blockstore.gateway.csi import messages
from blockstore.gateway.csi.controller_lifecycle import READ_ONLY_SNAPSHOT, CsiLifecycle, new_stored_name
from blockstore.gateway.csi.controller_store import ControllerStore, concurrent_change
from blockstore.gateway.csi.errors import CsiError, StatusCode, require
from blockstore.gateway.csi.identity import identity_routes
from blockstore.gateway.csi.messages import ControllerRpc, CsiRoute, SnapshotEntry, VolumeEntry
from blockstore.gateway.csi.names import (
    READ_ONLY_MODES,
    VolumeHandle,
    access_mode_of,
    find_unsupported,
    parse_handle,
)
from blockstore.gateway.csi.server import VolumeLocks, serve_grpc
from blockstore.gateway.csi.wire import Message
from blockstore.placement.policy import DEFAULT_CLASS
from blockstore.runtime.machine.service import configure_logging, raise_descriptor_limit

_CAPABILITIES: Final = messages.rpc_capabilities(*ControllerRpc)


@contextmanager
def serve_controller(store: Store, path: Path) -> Generator[None]:
    """Serve the Identity and Controller services on a Unix socket until the block exits."""
    configure_logging("WARNING")
    raise_descriptor_limit()  # Each concurrent call has its own connections to the nodes.
    with serve_grpc(path, [*identity_routes(), *CsiController(ControllerStore(store)).routes()]):
        yield


class CsiController:
    """Answers the calls of the provisioner, snapshotter and resizer sidecars."""

    def __init__(self, store: ControllerStore) -> None:
        self._store, self._lifecycle = store, CsiLifecycle(store)
        self._volume_locks, self._snapshot_locks = VolumeLocks(), VolumeLocks()

    def routes(self) -> list[CsiRoute]:
        """Return the routes of the Controller service."""
        return [
            messages.CONTROLLER_GET_CAPABILITIES.served_by(lambda _: _CAPABILITIES),
            messages.CREATE_VOLUME.served_by(self._create_volume),
            messages.DELETE_VOLUME.served_by(self._delete_volume),
            messages.CONTROLLER_EXPAND_VOLUME.served_by(self._expand_volume),
            messages.VALIDATE_VOLUME_CAPABILITIES.served_by(self._validate_capabilities),
            messages.LIST_VOLUMES.served_by(self._list_volumes),
            messages.GET_CAPACITY.served_by(self._get_capacity),
            messages.CREATE_SNAPSHOT.served_by(self._create_snapshot),
            messages.DELETE_SNAPSHOT.served_by(self._delete_snapshot),
            messages.LIST_SNAPSHOTS.served_by(self._list_snapshots),
        ]

    # --- Volumes

    def _create_volume(self, request: messages.CreateVolumeRequest) -> VolumeEntry:
        require(name=request.name, volume_capabilities=request.volume_capabilities)
        stem = rules.stem_of_name(request.name)
        modes = {access_mode_of(capability) for capability in request.volume_capabilities}
        policy, durability = rules.storage_of(request.parameters)
        if request.mutable_parameters:
            raise CsiError(StatusCode.INVALID_ARGUMENT, "Volume attribute classes are not supported.")
        source_snapshot, source_volume = _source_ids(request.volume_content_source)
        is_read_only = bool(source_snapshot or source_volume) and modes <= READ_ONLY_MODES
        record = CsiVolumeRecord(
            name=request.name,
            handle=str(VolumeHandle(new_stored_name(stem), READ_ONLY_SNAPSHOT if is_read_only else None)),
            capacity_bytes=rules.choose_capacity(request.capacity_range),
            policy=policy,
            durability=durability,
            source_snapshot=source_snapshot,
            source_volume=source_volume,
        )
        with self._volume_locks.hold(stem), _aborted_if_vanished(request.name):
            volume_id, quota = self._lifecycle.create_volume(record, request.capacity_range)
        return VolumeEntry(messages.CsiVolume(quota, volume_id, content_source=request.volume_content_source))

    def _delete_volume(self, request: messages.DeleteVolumeRequest) -> Message:
        require(volume_id=request.volume_id)
        if handle := _find_handle(request.volume_id):
            with self._volume_locks.hold(_lock_name(handle.tree)), _aborted_if_vanished(handle.tree):
                self._lifecycle.delete_volume(handle)
        return Message()

    def _expand_volume(
        self, request: messages.ControllerExpandVolumeRequest
    ) -> messages.ControllerExpandVolumeResponse:
        requested = rules.choose_capacity(request.capacity_range)
        require(volume_id=request.volume_id, capacity_range=requested)
        if request.volume_capability is not None:
            access_mode_of(request.volume_capability)
        handle = parse_handle(request.volume_id)
        with self._volume_locks.hold(_lock_name(handle.tree)):
            tree = self._lifecycle.require_volume(handle)
            if handle.snapshot is not None:
                raise CsiError(StatusCode.INVALID_ARGUMENT, f"The read-only volume {handle} cannot grow.")
            quota = self._store.fetch_quota(tree)  # A tree without a quota is already large enough.
            assert request.capacity_range is not None
            if quota is not None and quota < request.capacity_range.required_bytes:
                self._store.replace_quota(tree, quota, requested)
                quota = requested
        return messages.ControllerExpandVolumeResponse(requested if quota is None else quota)

    def _validate_capabilities(
        self, request: messages.ValidateVolumeCapabilitiesRequest
    ) -> messages.ValidateVolumeCapabilitiesResponse:
        require(volume_id=request.volume_id, volume_capabilities=request.volume_capabilities)
        reasons = [reason for item in request.volume_capabilities if (reason := find_unsupported(item))]
        storage = rules.storage_of(request.parameters)
        handle = parse_handle(request.volume_id)
        tree = self._lifecycle.require_volume(handle)
        writes = not reasons and not {*map(access_mode_of, request.volume_capabilities)} <= READ_ONLY_MODES
        if writes and (handle.snapshot or self._store.fetch_role(tree) not in (None, "primary")):
            reasons.append(f"The volume {handle} is read-only.")
        if any(storage):
            stored = self._lifecycle.fetch_volume_record(handle.tree)
            if stored is None or storage != (stored.record.policy, stored.record.durability):
                reasons.append(f"The volume {handle} was not created with these parameters.")
        if request.mutable_parameters:
            reasons.append("Volume attribute classes are not supported.")
        if reasons:
            return messages.ValidateVolumeCapabilitiesResponse(message=reasons[0])
        return messages.ValidateVolumeCapabilitiesResponse(
            messages.ConfirmedCapabilities({}, request.volume_capabilities, request.parameters)
        )

    def _list_volumes(self, request: messages.ListVolumesRequest) -> messages.ListVolumesResponse:
        def describe(stem: str) -> VolumeEntry | None:
            stored = self._store.fetch_record(CsiVolumeRecord, stem)
            if stored is None or stored.record.state != "ready":
                return None
            try:
                tree = self._store.fetch_tree(parse_handle(stored.record.handle).tree)
                if tree is None:
                    return None
                return VolumeEntry(
                    messages.CsiVolume(self._store.fetch_quota(tree) or 0, stored.record.handle)
                )
            except NotFound:  # The tree is archived, or has just been deleted.
                return None

        stems = self._store.fetch_stems(CsiVolumeRecord)
        return messages.ListVolumesResponse(
            *rules.select_page(stems, request.max_entries, request.starting_token, describe)
        )

    def _get_capacity(self, request: messages.GetCapacityRequest) -> messages.GetCapacityResponse:
        policy, _ = rules.storage_of(request.parameters)
        if any(find_unsupported(capability) for capability in request.volume_capabilities):
            return messages.GetCapacityResponse(0)
        status = self._store.fetch_status()
        if not policy:  # The store chooses a policy only when it creates a volume, so this is an estimate.
            n_disks = sum(entry.n_disks for entry in list_classes(status) if entry.name == DEFAULT_CLASS)
            policy = f"replicated({max(1, min(REPLICAS_BY_DEFAULT, n_disks))})"
        return messages.GetCapacityResponse(find_usable_space(status, policy)[1])

    # --- Snapshots

    def _create_snapshot(self, request: messages.CreateSnapshotRequest) -> SnapshotEntry:
        require(name=request.name, source_volume_id=request.source_volume_id)
        rules.check_parameters(request.parameters)
        stem, source = rules.stem_of_name(request.name), parse_handle(request.source_volume_id)
        if source.snapshot is not None:
            raise CsiError(
                StatusCode.INVALID_ARGUMENT, f"The volume {source} is a snapshot. Clone the volume instead."
            )
        with self._snapshot_locks.hold(stem), _aborted_if_vanished(request.name):
            record, snapshot = self._lifecycle.create_snapshot(request.name, source)
        return _snapshot_entry(source.tree, snapshot, record.size_bytes)

    def _delete_snapshot(self, request: messages.DeleteSnapshotRequest) -> Message:
        require(snapshot_id=request.snapshot_id)
        handle = _find_handle(request.snapshot_id)
        if handle and handle.snapshot:
            with self._snapshot_locks.hold(_lock_name(handle.snapshot)), _aborted_if_vanished(str(handle)):
                self._lifecycle.delete_snapshot(handle)
        return Message()

    def _list_snapshots(self, request: messages.ListSnapshotsRequest) -> messages.ListSnapshotsResponse:
        """List the recorded snapshots. An ID finds any snapshot, so that existing ones can be imported."""

        def describe(stem: str) -> SnapshotEntry | None:
            stored = self._store.fetch_record(CsiSnapshotRecord, stem)
            if stored is None or stored.record.state != "ready":
                return None
            try:
                return self._describe_snapshot(parse_handle(stored.record.handle), request, stored.record)
            except NotFound:  # The tree is archived, or has just been deleted.
                return None

        def describe_requested(snapshot_id: str) -> SnapshotEntry | None:
            if (handle := _find_handle(snapshot_id)) is None:
                return None
            stored = self._lifecycle.fetch_snapshot_record(handle)
            with _aborted_if_vanished(snapshot_id):
                return self._describe_snapshot(handle, request, stored.record if stored else None)

        paging = request.max_entries, request.starting_token
        if request.snapshot_id:
            page = rules.select_page([request.snapshot_id], *paging, describe_requested)
        else:
            page = rules.select_page(self._store.fetch_stems(CsiSnapshotRecord), *paging, describe)
        return messages.ListSnapshotsResponse(*page)

    def _describe_snapshot(
        self, handle: VolumeHandle, request: messages.ListSnapshotsRequest, record: CsiSnapshotRecord | None
    ) -> SnapshotEntry | None:
        if request.source_volume_id not in ("", handle.tree):
            return None
        if (existing := self._lifecycle.fetch_snapshot(handle)) is None:
            return None
        size_bytes = record.size_bytes if record and rules.is_recorded_snapshot(record, *existing) else 0
        return _snapshot_entry(handle.tree, existing[1], size_bytes)


def _source_ids(source: messages.VolumeContentSource | None) -> tuple[str, str]:
    """Return the IDs of the source snapshot and the source volume. At least one is empty."""
    if source is None:
        return "", ""
    snapshot_id = source.snapshot.snapshot_id if source.snapshot else ""
    volume_id = source.volume.volume_id if source.volume else ""
    if bool(snapshot_id) == bool(volume_id):
        raise CsiError(StatusCode.INVALID_ARGUMENT, "A content source must name one snapshot or one volume.")
    return snapshot_id, volume_id


def _find_handle(text: str) -> VolumeHandle | None:
    """Return None for an ID that nothing can have, which deletions and listings treat as already gone."""
    try:
        return parse_handle(text)
    except CsiError:
        return None


def _lock_name(stored_name: str) -> str:
    """Return the name that the call which created a tree or snapshot has locked."""
    return rules.stem_of_stored(stored_name) or stored_name


@contextmanager
def _aborted_if_vanished(name: str) -> Generator[None]:
    """Make the caller retry if something that this call has looked up is deleted before it is used."""
    try:
        yield
    except Archived:
        raise
    except NotFound:
        raise concurrent_change(name) from None


def _snapshot_entry(tree: str, snapshot: SnapshotRecord, size_bytes: int) -> SnapshotEntry:
    created = messages.Timestamp(*divmod(round(snapshot.created * 1e6) * 1_000, 10**9))
    snapshot_id = str(VolumeHandle(tree, snapshot.name))
    return SnapshotEntry(messages.CsiSnapshot(size_bytes, snapshot_id, tree, created, ready_to_use=True))
