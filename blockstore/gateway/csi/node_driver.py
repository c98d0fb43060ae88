"""The Node service. It mounts and unmounts, and leaves serving the mounts to the mounter.

The plugin stores nothing. Each call derives its work from the mount table and the held descriptors, so a call
that was interrupted can be repeated.

- A pod's path is only ever bound to a mount that a server has answered, never to a directory of the node.
- A live mount is replaced only if the store has confirmed that its volume was deleted, or that it has lost
  the node's lock. Its pods keep it, so several live mounts can belong to one staging path.
- A new writer of a `ReadWriteOnce` volume is bound only after its mount has acquired the node's lock.
- Only mounts of the requested volume are unmounted, and only an empty target directory is removed.
"""

from __future__ import annotations

import errno
import logging
import os
import secrets
from collections.abc import Generator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from blockstore.gateway.csi import messages
from blockstore.gateway.csi.errors import CsiError, StatusCode, require
from blockstore.gateway.csi.exchange import StagedMount
from blockstore.gateway.csi.messages import CsiRoute, NodeRpc, VolumeCondition
from blockstore.gateway.csi.node import (
    FORCED_ATTRIBUTES,
    NodeMount,
    VolumeUse,
    check_path,
    find_binds,
    find_top,
    plan_use,
)
from blockstore.gateway.csi.node_kernel import (
    RootDirectories,
    clone_mount,
    create_mount,
    read_mount_table,
)
from blockstore.gateway.csi.node_link import MounterLink
from blockstore.gateway.csi.server import VolumeLocks
from blockstore.gateway.csi.wire import Message
from blockstore.gateway.fuse.mounting import unmount

STATS_SECONDS: Final = 5.0
GROUP_SECONDS: Final = 20.0
VERIFY_SECONDS: Final = 20.0
LOCK_SECONDS: Final = 20.0
_ADVICE: Final = {
    errno.ENOLCK: "Another node has taken this ReadWriteOnce volume. Recreate the pods that use it.",
    errno.ENOTCONN: "Recreate the pods that use it.",
    errno.ESTALE: "Its tree or snapshot was deleted. Recreate the pods that use it.",
}

log = logging.getLogger("blockstore.csi")


class NodeService:
    def __init__(self, node_name: str, mounter: MounterLink) -> None:
        self._node_name = node_name
        self._mounter = mounter
        self._locks = VolumeLocks()
        self._roots = RootDirectories()

    def routes(self) -> list[CsiRoute]:
        capabilities = messages.rpc_capabilities(*NodeRpc)
        return [
            messages.NODE_GET_CAPABILITIES.served_by(lambda _: capabilities),
            messages.NODE_GET_INFO.served_by(lambda _: messages.NodeGetInfoResponse(self._node_name)),
            messages.NODE_STAGE_VOLUME.served_by(self._stage),
            messages.NODE_UNSTAGE_VOLUME.served_by(self._unstage),
            messages.NODE_PUBLISH_VOLUME.served_by(self._publish),
            messages.NODE_UNPUBLISH_VOLUME.served_by(self._unpublish),
            messages.NODE_GET_VOLUME_STATS.served_by(self._fetch_stats),
        ]

    def _stage(self, request: messages.NodeStageVolumeRequest) -> Message:
        require(volume_id=request.volume_id, staging_target_path=request.staging_target_path)
        staging_path = _resolve(request.staging_target_path)
        use = plan_use(request.volume_id, request.volume_capability, request.volume_context)
        with self._hold(request.volume_id, staging_path):
            self._ensure_staged(use, staging_path, StatusCode.ALREADY_EXISTS, verify=True)
        return Message()

    def _publish(self, request: messages.NodePublishVolumeRequest) -> Message:
        require(volume_id=request.volume_id, target_path=request.target_path)
        target_path = _resolve(request.target_path)
        use = plan_use(
            request.volume_id, request.volume_capability, request.volume_context, readonly=request.readonly
        )
        if not request.staging_target_path:
            raise _failed_precondition("The field staging_target_path is required. Stage the volume first.")
        staging_path = _resolve(request.staging_target_path)
        if staging_path == target_path:
            raise CsiError(StatusCode.INVALID_ARGUMENT, "The target path must differ from the staging path.")
        with self._hold(request.volume_id, target_path), self._locks.hold(staging_path):
            existing = find_top(read_mount_table(), target_path)
            if existing and existing.volume_id != request.volume_id:
                raise CsiError(StatusCode.ALREADY_EXISTS, f"Something else is mounted on {target_path}.")
            is_published = existing is not None and existing.device in self._find_live_mounts(staging_path)
            # The kubelet does not stage a volume again after its mount has died or become stale.
            staged = self._ensure_staged(
                use, staging_path, StatusCode.FAILED_PRECONDITION, verify=not is_published
            )
            if existing and is_published and existing.attributes != use.attributes:
                raise CsiError(StatusCode.ALREADY_EXISTS, f"{target_path} is published with other options.")
            binds = find_binds(read_mount_table(), staged.device, besides=(staging_path, target_path))
            if use.has_one_target and binds and not is_published:
                raise _failed_precondition(
                    f"The access mode allows one pod, and {binds[0].path} uses the volume."
                )
            if use.needs_node_lock and not (existing and is_published):
                self._lock_node(staged)
            if use.group is not None:
                self._assign_group(staged, use.group)
            if not is_published:
                _bind(staged, target_path, use.attributes)
        return Message()

    def _unpublish(self, request: messages.NodeUnpublishVolumeRequest) -> Message:
        require(volume_id=request.volume_id, target_path=request.target_path)
        target_path = _resolve(request.target_path)
        with self._hold(request.volume_id, target_path):
            # Lazily, because the staged mount remains and stores whatever is still open.
            _unmount_volume(request.volume_id, target_path, lazily=True)
            if find_top(read_mount_table(), target_path) is None:
                try:
                    os.rmdir(target_path)
                except FileNotFoundError:
                    pass
                except OSError as error:
                    raise _failed_precondition(
                        f"{target_path} is not mounted and was not removed: {error.strerror}."
                    ) from error
        return Message()

    def _unstage(self, request: messages.NodeUnstageVolumeRequest) -> Message:
        require(volume_id=request.volume_id, staging_target_path=request.staging_target_path)
        staging_path = _resolve(request.staging_target_path)
        with self._hold(request.volume_id, staging_path):
            mounts = self._find_live_mounts(staging_path)
            if any(live.volume_id != request.volume_id for live in mounts.values()):
                return Message()
            for device in mounts:
                if binds := find_binds(read_mount_table(), device, besides=[staging_path]):
                    raise _failed_precondition(f"{request.volume_id} is still published at {binds[0].path}.")
            _unmount_volume(request.volume_id, staging_path, lazily=not mounts)
            self._mounter.release(staging_path)
        return Message()

    def _fetch_stats(
        self, request: messages.NodeGetVolumeStatsRequest
    ) -> messages.NodeGetVolumeStatsResponse:
        require(volume_id=request.volume_id, volume_path=request.volume_path)
        is_absolute = request.volume_path.startswith("/")
        entry = find_top(read_mount_table(), _resolve(request.volume_path)) if is_absolute else None
        if entry is None or entry.volume_id != request.volume_id:
            raise CsiError(
                StatusCode.NOT_FOUND, f"{request.volume_id} is not mounted on {request.volume_path}."
            )
        try:
            total, available, has_lost_writes = self._roots.fetch_space(entry, STATS_SECONDS)
        except OSError as error:
            advice = _ADVICE.get(error.errno or 0, "Check the mounter and the store.")
            condition = VolumeCondition(True, f"The mount has failed: {error.strerror}. {advice}")
            return messages.NodeGetVolumeStatsResponse((), condition)
        condition = VolumeCondition(False, "The mount is responding.")
        if has_lost_writes:
            condition = VolumeCondition(True, "Some written data was not stored. See the mounter's log.")
        usage = messages.CsiVolumeUsage(available, total, total - available, messages.UsageUnit.BYTES)
        return messages.NodeGetVolumeStatsResponse((usage,), condition)

    @contextmanager
    def _hold(self, volume_id: str, path: str) -> Generator[None]:
        with self._locks.hold(volume_id), self._locks.hold(path):
            yield

    def _find_live_mounts(self, staging_path: str) -> dict[int, StagedMount]:
        """Return the live mounts that were created for a staging path, by device and oldest first."""
        mounts = self._mounter.find_live_mounts()
        return {device: mount for device, mount in mounts.items() if mount.staging_path == staging_path}

    def _ensure_staged(
        self, use: VolumeUse, staging_path: str, conflict: StatusCode, *, verify: bool
    ) -> NodeMount:
        """Return the mount on the staging path. Create it if it is missing, dead or, with `verify`, stale."""
        staged = self._restore_staged(use, staging_path, conflict)
        if staged is None:
            self._mounter.release(staging_path)  # The server of an interrupted call may still hold the tree.
        elif not (verify and self._is_stale(staged)):
            return staged
        return self._mount(use, staging_path, replaces_stale=staged is not None)

    def _is_stale(self, staged: NodeMount) -> bool:
        """Return True if the mount is fenced or its volume is gone. Raise UNAVAILABLE if that is unknown."""
        try:
            self._roots.check_existence(staged, VERIFY_SECONDS)
        except OSError as error:
            if error.errno in (errno.ESTALE, errno.ENOLCK):
                return True
            raise CsiError(
                StatusCode.UNAVAILABLE,
                f"Cannot verify that {staged.volume_id} exists: {error.strerror}. "
                "Check the mounter and the store.",
            ) from error
        return False

    def _restore_staged(self, use: VolumeUse, staging_path: str, conflict: StatusCode) -> NodeMount | None:
        """Return the live mount of the staging path, attached there, or None if the path needs a new one."""
        volume_id = str(use.handle)
        mounts = self._find_live_mounts(staging_path)
        table = read_mount_table()
        attached = [mount for mount in mounts.values() if find_binds(table, mount.device, besides=())]
        top = find_top(table, staging_path)
        live = (top and mounts.get(top.device)) or (attached[-1] if attached else None)
        is_staged = top is not None and live is not None and top.device == live.device
        binds = find_binds(table, live.device, besides=()) if live else []
        if (top and top.volume_id != volume_id) or (live and binds and live.volume_id != volume_id):
            raise CsiError(conflict, f"Something else is mounted on {staging_path}.")
        if live and binds and live.is_alone != use.is_alone:
            raise CsiError(conflict, f"{volume_id} cannot be both ReadWriteOncePod and shared on one node.")
        if top and is_staged:
            return top
        if top:
            if top.device in self._mounter.find_live_mounts():
                raise CsiError(conflict, f"{staging_path} is a target path of {volume_id}.")
            log.warning("dead_mount_replaced volume=%s path=%r", volume_id, staging_path)
            _unmount_volume(volume_id, staging_path, lazily=True)
        if os.path.islink(staging_path) or not os.path.isdir(staging_path):
            raise _failed_precondition(f"The staging path {staging_path} is not a directory.")
        if binds:  # Only the staging path was unmounted. Pods still use the mount, so its server must stay.
            source = next((entry for entry in binds if entry.is_root), None)
            if source is None:
                raise _failed_precondition(f"{volume_id} was unmounted, but {binds[0].path} still uses it.")
            _bind(source, staging_path, FORCED_ATTRIBUTES)
            return NodeMount(staging_path, source.device, volume_id, True, FORCED_ATTRIBUTES)
        return None

    def _mount(self, use: VolumeUse, staging_path: str, *, replaces_stale: bool) -> NodeMount:
        volume_id, snapshot = str(use.handle), use.handle.snapshot or ""
        with create_mount(volume_id, is_read_only=bool(snapshot)) as (mount, descriptor):
            device = mount.read_device()
            staged = StagedMount(
                secrets.token_hex(16), use.handle.tree, snapshot, use.is_alone, staging_path, device
            )
            self._mounter.serve(staged, descriptor)
            if replaces_stale:  # Its server exits when its last pod is unpublished.
                log.warning("stale_mount_replaced volume=%s path=%r", volume_id, staging_path)
                _unmount_volume(volume_id, staging_path, lazily=True)
            mount.attach(staging_path, FORCED_ATTRIBUTES)
        log.info("volume_staged volume=%s path=%r", volume_id, staging_path)
        return NodeMount(staging_path, device, volume_id, True, FORCED_ATTRIBUTES)

    def _lock_node(self, entry: NodeMount) -> None:
        """Make this node the only one that writes to a `ReadWriteOnce` volume, or raise UNAVAILABLE."""
        mount = self._mounter.find_live_mounts().get(entry.device)
        if mount is None:
            raise CsiError(StatusCode.UNAVAILABLE, f"The mount of {entry.volume_id} has ended. Try again.")
        try:
            self._roots.lock_node(entry, mount.mount_id, LOCK_SECONDS)
        except BlockingIOError:
            raise CsiError(
                StatusCode.UNAVAILABLE,
                f"The ReadWriteOnce volume {entry.volume_id} is locked by another node, or by a mount that "
                "has died. Stop its pods there, or wait for a dead mount's lock to expire.",
            ) from None
        except OSError as error:
            raise CsiError(
                StatusCode.UNAVAILABLE,
                f"Cannot lock {entry.volume_id} for this node: {error.strerror}. "
                "Check the mounter and the store.",
            ) from error

    def _assign_group(self, staged: NodeMount, group: int) -> None:
        """Let `group` write in the root directory. The first group keeps it, as its pods may be running."""
        try:
            owner = self._roots.assign_group(staged, group, GROUP_SECONDS)
        except OSError as error:
            if error.errno == errno.EROFS:  # The tree is a mirror, so no group can write.
                return
            raise CsiError(
                StatusCode.UNAVAILABLE, f"The group of {staged.volume_id} was not set: {error.strerror}."
            ) from error
        if owner != group:
            log.warning("mount_group_kept volume=%s group=%d requested=%d", staged.volume_id, owner, group)


def _resolve(path: str) -> str:
    """Return the path as the mount table shows it. Its last component may be an unresponsive mount."""
    parent, name = os.path.split(check_path(path))
    return os.path.join(os.path.realpath(parent), name)


def _bind(staged: NodeMount, target_path: str, attributes: int) -> None:
    """Bind the staged mount. A dead mount is covered, because unmounting it would expose the node's disk."""
    with clone_mount(staged) as mount:
        is_new = find_top(read_mount_table(), target_path) is None and not os.path.lexists(target_path)
        try:
            if is_new:
                os.mkdir(target_path, 0o750)
            mount.attach(target_path, attributes)
        except OSError as error:
            if is_new:
                with suppress(OSError):
                    os.rmdir(target_path)
            raise _failed_precondition(f"Cannot mount on {target_path}: {error.strerror}.") from error


def _unmount_volume(volume_id: str, path: str, *, lazily: bool) -> None:
    """Remove the volume's mounts from `path`, and leave all others."""
    while (top := find_top(table := read_mount_table(), path)) and top.volume_id == volume_id:
        try:
            unmount(Path(path), lazily=lazily)
        except OSError as error:
            raise _failed_precondition(f"Cannot unmount {path}: {error.strerror}.") from error
    if any(entry.path == path and entry.volume_id == volume_id for entry in table):
        raise _failed_precondition(f"Another mount covers {volume_id} on {path}.")


def _failed_precondition(message: str) -> CsiError:
    return CsiError(StatusCode.FAILED_PRECONDITION, message)
