"""Copies of the cluster metadata on each data disk, for recovery when `control/` is lost.

A node restarts from a copy if its own `control/` is gone. See docs/design/recovery.md for the loss of all of
them.

`control-copy` is a Raft snapshot and is replaced atomically. It is written only after this incarnation of the
node has been committed, so it is never older than the copy it replaces. Changes to the roots, journals and
owners of volumes are not urgent, because the journals record them too.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from functools import partial

from blockstore import config
from blockstore.codec.files.raft_file import RaftSnapshot, decode_snapshot
from blockstore.consensus.raft_driver import read_snapshot
from blockstore.control.bootstrap import bootstrap_from_copy
from blockstore.control.service import ControlPlane
from blockstore.errors import BlockStoreError, ControlLost, Corrupt
from blockstore.ids import DiskId, NodeId
from blockstore.runtime.disk.bad_sectors import read_redundant_file
from blockstore.runtime.interfaces import Clock, DiskIo

log = logging.getLogger("blockstore.daemon")

NAME = "control-copy"

_URGENT_FOLDERS = ("", "node/", "disk/", "policy/", "name/", "deleted/", "clone/", "credential/", "counter/")
"""The metadata folders that no other source can reconstruct. "" holds the cluster record."""


async def maintain_metadata_copies(
    control: ControlPlane, disks: Mapping[DiskId, DiskIo], clock: Clock
) -> None:
    """Keep the metadata copy on each disk up to date, until cancelled."""
    await control.started()
    urgent_state, revision, written_at = None, -1, float("-inf")
    failed: set[DiskId] = set()
    while True:
        state, pause = control.views.state, config.CONTROL_COPY_SECONDS_MIN
        current_urgent_state = (
            max(state.folder_modified(folder) for folder in _URGENT_FOLDERS),
            control.members,
        )
        is_old = clock.now() - written_at >= config.CONTROL_COPY_SECONDS_MAX
        if current_urgent_state != urgent_state or (is_old and revision != state.revision):
            urgent_state, revision, written_at = current_urgent_state, state.revision, clock.now()
            copy = control.copy()
            for disk_id, disk in list(disks.items()):  # A disk may be added during the iteration.
                await _write(disk_id, disk, copy, failed)
            pause = max(pause, len(copy) / config.CONTROL_COPY_BYTES_PER_SECOND)
        await clock.sleep_until(clock.now() + pause)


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


def restore_metadata_if_lost(control_disk: DiskIo, me: NodeId, disks: Mapping[DiskId, DiskIo]) -> None:
    """Restore `control/` from the newest copy on the data disks if it has no intact snapshot. This blocks.

    Raises:
        ControlLost: There is no copy, or no other node could have newer state.
        FileRefused: A copy, which may be the newest, cannot be read.
    """
    if read_snapshot(control_disk) is not None:
        return
    copies = [copy for disk in disks.values() if (copy := read_copy(disk)) is not None]
    if not copies:
        raise ControlLost(control_disk.path)
    bootstrap_from_copy(control_disk, me, max(copies, key=lambda copy: copy.index))
    log.warning(
        "control_lost node=%d: Fetching the control plane state from the other nodes. If they have "
        "also lost it, stop all nodes and run `blockstore cluster recover`.",
        me,
    )
