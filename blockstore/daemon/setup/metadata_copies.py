"""Copies of the cluster metadata on each data disk, for recovery when `control/` is lost.

A node restarts from a copy if its own `control/` is gone. See docs/design/recovery.md for the loss of all of
them.

`control-copy` is a Raft snapshot and is replaced atomically. It is written only after this incarnation of the
node has been committed, so it is never older than the copy it replaces. Changes to the roots, journals and
owners of volumes are not urgent, because the journals record them too. A change of a journal's floor
alone never causes a write.
"""

from __future__ import annotations

import logging
import math
import os
import shlex
from collections.abc import Mapping
from functools import partial

import trio

from blockstore import config
from blockstore.codec.files.raft_file import RaftSnapshot, decode_snapshot
from blockstore.consensus.raft_driver import read_snapshot
from blockstore.control.bootstrap import bootstrap_from_copy, state_of
from blockstore.control.service import ControlPlane
from blockstore.control.state.views import Views
from blockstore.daemon.setup.node_directory import NodeFile
from blockstore.errors import BlockStoreError, ControlLost, Corrupt
from blockstore.ids import DiskId
from blockstore.runtime.disk.bad_sectors import read_redundant_file
from blockstore.runtime.interfaces import Clock, DiskIo

log = logging.getLogger("blockstore.daemon")

NAME = "control-copy"

_URGENT_FOLDERS = (
    "",
    "node/",
    "disk/",
    "policy/",
    "name/",
    "deleted/",
    "clone/",
    "credential/",
    "terms/",
    "counter/",
)
"""The metadata folders that no other source can reconstruct. "" holds the cluster record."""


class MetadataCopier:
    """The writer of a running node's copies."""

    def __init__(self, control: ControlPlane, disks: Mapping[DiskId, DiskIo], clock: Clock) -> None:
        self._control, self._disks, self._clock = control, disks, clock
        self._writing = trio.Lock()
        self._failed: set[DiskId] = set()
        self._revision = -1

    async def run(self) -> None:
        """Keep the copy on each disk up to date, until cancelled."""
        await self._control.started()
        try:
            await self._follow_changes()
        finally:
            if (copy := self._control.final_copy) is not None:  # The next start must reject the leader too.
                with trio.CancelScope(shield=True):
                    await self._write_all(copy)

    async def flush(self) -> None:
        """Copy the changes that no journal records, so that the next start notices if the log loses them."""
        async with self._writing:
            if self._control.is_leader and self._has_changed_outside("volume/", "floor/"):
                await self._copy_state()

    async def _follow_changes(self) -> None:
        control, clock = self._control, self._clock
        copied_urgent, written_at = None, -math.inf
        while True:
            state, n_bytes = control.views.state, 0
            urgent = max(state.folder_modified(folder) for folder in _URGENT_FOLDERS), control.members
            is_old = clock.now() - written_at >= config.CONTROL_COPY_SECONDS_MAX
            if urgent != copied_urgent or (is_old and self._has_changed_outside("floor/")):
                copied_urgent, written_at = urgent, clock.now()
                async with self._writing:
                    n_bytes = await self._copy_state()
            pause = max(config.CONTROL_COPY_SECONDS_MIN, n_bytes / config.CONTROL_COPY_BYTES_PER_SECOND)
            await clock.sleep_until(clock.now() + pause)

    def _has_changed_outside(self, *folders: str) -> bool:
        return self._control.views.state.modified_outside(*folders) > self._revision

    async def _copy_state(self) -> int:
        """Write the current state to every disk, and return its size in bytes."""
        self._revision, copy = self._control.revision, self._control.copy()
        await self._write_all(copy)
        return len(copy)

    async def _write_all(self, copy: bytes) -> None:
        for disk_id, disk in list(self._disks.items()):  # A disk may be added during the iteration.
            await _write(disk_id, disk, copy, self._failed)


async def _write(disk_id: DiskId, disk: DiskIo, copy: bytes, failed: set[DiskId]) -> None:
    """Write the copy to one disk. On failure the old copy remains, and the next change retries."""
    try:
        await disk.offload(partial(disk.replace_file, NAME, copy))
    except BlockStoreError as error:
        if disk_id not in failed:
            log.warning("control_copy_write_failed disk=%d why=%s", disk_id, error)
        failed.add(disk_id)
    else:
        failed.discard(disk_id)


def read_copy(disk: DiskIo) -> RaftSnapshot | None:
    """Return the disk's metadata copy, or None if it is missing or damaged. Every other disk has one too.

    This blocks. Raises `UnknownFormat` or `FileRefused` if the file is unusable for another reason.
    """
    content = read_redundant_file(disk, NAME)
    try:
        return None if content is None else decode_snapshot(content)
    except Corrupt as error:
        log.warning("control_copy_damaged disk=%s why=%s", disk.path, error)
        return None


def advise_sole_voter(control_disk: DiskIo) -> str:
    """Return the next step for a sole voter whose `control/` is damaged or outdated."""
    directory = shlex.quote(os.path.dirname(control_disk.path))
    return (
        "If you copied or restored this store, copy it again, completely and into an empty directory: a "
        "recovery cannot repair a mix of older and newer files. If a file is missing or could not be read, "
        "fix that and try again. Otherwise rebuild the state from the disks, starting with `blockstore "
        f"cluster recover {directory} --dry-run`."
    )


def restore_metadata_if_lost(
    control_disk: DiskIo, node_file: NodeFile, disks: Mapping[DiskId, DiskIo]
) -> None:
    """Restore `control/` from the newest copy on the data disks if it has no intact snapshot. This blocks.

    The copy may come from any node of the cluster, because this node distrusts it until a leader responds.

    Raises:
        ControlLost: There is no copy, or it names this node as the only voter.
        FileRefused: A copy, which may be the newest, cannot be read.
    """
    if read_snapshot(control_disk) is not None:
        return
    me = node_file.node
    copies = filter(None, (_read_own_copy(disk, node_file.cluster) for disk in disks.values()))
    copy = max(copies, key=lambda copy: copy.index, default=None)
    if copy is None or copy.members.voters == (me,):
        error = ControlLost(control_disk.path)
        error.next_step = advise_sole_voter(control_disk)
        # Two learners may have become voters since the copy was written.
        may_have_leader = copy is None or len(copy.members.learners) >= 2
        if may_have_leader and node_file.security != "embedded":
            disk_path = next((disk.path for disk in disks.values()), "a data disk of this node")
            error.next_step = (
                f"Run `blockstore cluster status` with another node's address. If the cluster has a leader, "
                f"only this node is affected: copy the file {NAME} from a data disk of a running node to "
                f"{disk_path}, make it readable by this node's user, and start this node again. If that node "
                "is encrypted, this one must be too, and start with a key that opens both. Only if the other "
                "nodes cannot elect a leader, or there are none, run `blockstore cluster recover DIRECTORY "
                "--dry-run`."
            )
        raise error
    bootstrap_from_copy(control_disk, me, copy)
    log.warning(
        "control_lost node=%d: Fetching the control plane state from the other nodes. No action is needed "
        "if they have a leader. Otherwise, `blockstore cluster status` says what to do.",
        me,
    )


def _read_own_copy(disk: DiskIo, cluster: str) -> RaftSnapshot | None:
    """Return the disk's copy unless it is from another cluster, whose deletions would destroy data here."""
    copy = read_copy(disk)
    if copy is not None and Views(state_of(copy)).cluster_id() != cluster:
        log.warning("control_copy_ignored disk=%s why='it belongs to another cluster'", disk.path)
        return None
    return copy
