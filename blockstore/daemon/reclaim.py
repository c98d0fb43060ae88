"""Reclaiming this node's fragments of deleted volumes.

The control plane keeps a permanent record of each deletion, so a node that was offline learns of it on its
return. The mere absence of a volume is never a reason to delete data.

The volume is first fenced on each disk with the highest possible epoch. From then on, even across restarts,
the disk rejects appends from stale owners and from clients with a grant. The fragments are then deleted in
batches. After a crash, the next start deletes the rest.

A volume that clones still refer to is fenced too, but its fragments stay until no clone remains. A new clone
can come only from the volume's owner, which no longer exists, or from an existing clone. An unreferenced
volume therefore stays unreferenced.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Set
from functools import partial

import trio

from blockstore.codec.files.fence_file import LAST_EPOCH
from blockstore.codec.messages import FragmentState
from blockstore.control.service import ControlPlane
from blockstore.control.state.views import Views
from blockstore.errors import BlockStoreError
from blockstore.ids import DiskId, VolumeId
from blockstore.node.disk.fragment_store import FragmentStore

log = logging.getLogger("blockstore.daemon")

CONCURRENT_DELETES = 64
CONCURRENT_FENCES = 64
RETRY_SECONDS = 60.0
"""The delay before retrying after a failed deletion, which indicates a failing disk."""

OnError = Callable[[BlockStoreError | None], None]


async def reclaim(control: ControlPlane, disks: Mapping[DiskId, FragmentStore]) -> None:
    """Fence and delete the fragments of deleted volumes, until cancelled."""
    backlogs: dict[DiskId, _Backlog] = {}
    while True:
        revision, is_complete = control.revision, True
        for disk, fragment_store in list(disks.items()):  # A disk may be added during the iteration.
            backlog = backlogs.setdefault(disk, _Backlog())
            backlog.add_deletions(control.views)
            unneeded = (backlog.unfenced | backlog.fenced) - control.views.bases()
            if fragment_store.allocator.workspace.is_short and any(
                map(fragment_store.inventory.chunks_of, unneeded)
            ):
                fragment_store.allocator.workspace.note_deletion()
        for disk, fragment_store in list(disks.items()):
            if disk in backlogs:
                is_complete &= await _reclaim_disk(fragment_store, backlogs[disk], control.views.bases())
        with trio.move_on_after(float("inf") if is_complete else RETRY_SECONDS):
            await control.changed(revision)


class _Backlog:
    """The deleted volumes that one disk has yet to fence or to empty."""

    def __init__(self) -> None:
        self.unfenced: set[VolumeId] = set()
        self.fenced: set[VolumeId] = set()
        self._revision = -1

    def add_deletions(self, views: Views) -> None:
        """Add the volumes that were deleted since the last call."""
        changed = views.changed_volumes(self._revision, "deleted/")
        if changed is None:
            self.unfenced.update(record.volume for record in views.deleted_volumes())
        else:
            self.unfenced.update(volume for volume in changed if views.deleted_volume(volume) is not None)
        self._revision = views.revision


async def _reclaim_disk(fragment_store: FragmentStore, backlog: _Backlog, needed: Set[VolumeId]) -> bool:
    """Work off the backlog, except for the fragments of `needed` volumes. Return False after an error."""
    unfenced = sorted(backlog.unfenced)
    for first in range(0, len(unfenced), CONCURRENT_FENCES):
        batch = unfenced[first : first + CONCURRENT_FENCES]
        await _run_concurrently([partial(_fence, fragment_store, backlog, volume) for volume in batch])
    n_failed = len(backlog.unfenced)
    for volume in sorted(backlog.fenced - needed):
        if await _delete_fragments(fragment_store, volume):
            backlog.fenced.remove(volume)
        else:
            n_failed += 1
        await trio.lowlevel.checkpoint()  # After a start, the backlog holds every volume ever deleted.
    return not n_failed


def _fence(fragment_store: FragmentStore, backlog: _Backlog, volume: VolumeId, done: OnError) -> None:
    """Fence the volume on this disk permanently, and record a success in the backlog."""

    def fenced(outcome: tuple[FragmentState, ...] | BlockStoreError) -> None:
        if isinstance(outcome, BlockStoreError):
            done(outcome)
            return
        backlog.unfenced.remove(volume)
        backlog.fenced.add(volume)
        done(None)

    fragment_store.fence(volume, LAST_EPOCH, (), fenced)


async def _delete_fragments(fragment_store: FragmentStore, volume: VolumeId) -> bool:
    """Delete the volume's fragments from this disk. Return True if none remain."""
    chunks = fragment_store.inventory.chunks_of(volume) + fragment_store.rebuilds.chunks_of(volume)
    errors: list[BlockStoreError] = []
    for first in range(0, len(chunks), CONCURRENT_DELETES):
        batch = chunks[first : first + CONCURRENT_DELETES]
        fragment_store.allocator.workspace.note_deletion()
        outcomes = await _run_concurrently(
            [partial(fragment_store.delete, chunk, LAST_EPOCH) for chunk in batch]
        )
        errors += [error for error in outcomes if error is not None]
    if chunks:
        log.info(
            "volume_reclaimed volume=%d disk=%d fragments=%d failed=%d",
            volume, fragment_store.disk_id, len(chunks), len(errors),
        )  # fmt: skip
    return not errors


async def _run_concurrently(actions: list[Callable[[OnError], None]]) -> list[BlockStoreError | None]:
    """Start all actions concurrently and return their outcomes."""
    outcomes: list[BlockStoreError | None] = []
    done = trio.Event()

    def on_done(error: BlockStoreError | None) -> None:
        outcomes.append(error)
        if len(outcomes) == len(actions):
            done.set()

    for action in actions:
        action(on_done)
    await done.wait()
    return outcomes
