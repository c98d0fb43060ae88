"""The context that all components of a volume owner share after the takeover."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import msgspec

from blockstore.codec.files.control_record import VolumeRecord
from blockstore.codec.files.journal_record import JournalRecord
from blockstore.codec.files.run_file import Result
from blockstore.config import CHUNK_BYTES_MAX
from blockstore.errors import NO_INODES_REMEDY, Busy, NoSpace
from blockstore.ids import MiB, RequestId
from blockstore.placement.policy import Policy
from blockstore.volume.chunks.deletion_queue import FragmentDeletionQueue
from blockstore.volume.chunks.node_services import OwnerServices
from blockstore.volume.chunks.pressure_driver import reclaiming_error
from blockstore.volume.chunks.victims import find_missing_room
from blockstore.volume.journal.control_record import ControlRecordWriter
from blockstore.volume.journal.owner import OwnerCore
from blockstore.volume.journal.state import VolumeState
from blockstore.volume.journal.value_cache import ValueCache

TIGHT_UTILIZATION = 0.9


class OwnerContext(msgspec.Struct, frozen=True):
    services: OwnerServices
    record: VolumeRecord
    """The control plane record at the start of the ownership. `control_record` has the current one."""
    control_record: ControlRecordWriter
    policy: Policy
    core: OwnerCore
    cache: ValueCache
    garbage: FragmentDeletionQueue
    is_quiet: Callable[[], bool]
    """Returns True if background work would not delay any client."""
    applied: Callable[[RequestId, JournalRecord], Awaitable[Result]]
    """Submits one of the owner's own records and returns its result once it is durable and applied."""

    @property
    def state(self) -> VolumeState:
        return self.core.state

    async def commit(self, record: JournalRecord) -> Result:
        """Submit a record under a new request ID and return its result once it is durable and applied."""
        return await self.applied(self.core.journal.own_request(), record)

    def is_space_short(self) -> bool:
        """Return True if one of the volume's disks is short of space."""
        short = self.services.space.pressure.short
        return bool(short) and any(not short.isdisjoint(each.disks) for each in self.state.chunks.in_use)

    def is_space_tight(self) -> bool:
        """Return True if one of the volume's disks is short of space, or is likely to be soon."""
        own = {disk for placement in self.state.chunks.in_use for disk in placement.disks}
        used = self.services.control.used_bytes()
        return self.is_space_short() or any(
            disk.disk in own and used.get(disk.disk, 0) > TIGHT_UTILIZATION * disk.capacity > 0
            for disk in self.services.control.views.disks()
        )

    def refuse_queued_write(self) -> NoSpace | Busy:
        """Build the error for an admitted write that no longer fits. Its retry waits for any reclaiming."""
        return reclaiming_error() if self.services.space.pressure.short else self.no_space()

    def no_space(self) -> NoSpace:
        """Build the `NoSpace` error for the volume's storage policy."""
        error = NoSpace(f"the disks available to storage policy {self.record.policy}")
        if self.services.lacks_inodes():
            return error.with_remedy(NO_INODES_REMEDY)
        if advice := self.services.advise_own_deletions(self.record.volume, self.state.snapshots):
            error.with_remedy(f"{advice} `blockstore df` shows what else uses the space.")
        states = self.services.space.pressure.states.values()
        if missing := max((find_missing_room(state, CHUNK_BYTES_MAX) for state in states), default=0):
            error.with_remedy(
                f"If `blockstore df` shows reclaimable space, reclaiming needs up to "
                f"{-(-missing // MiB)} MiB to start: free or add that much on the file system of each full "
                "disk, or delete data and the snapshots that keep it."
            )
        if self.state.lacks_merge_permit:
            error.with_remedy(
                "To reclaim this device's overwritten data, upgrade its writer to 0.5.0 and open it again."
            )
        return error
