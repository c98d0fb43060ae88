"""The context that all components of a volume owner share after the takeover."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from blockstore.codec.files.control_record import VolumeRecord
from blockstore.codec.files.journal_record import JournalRecord
from blockstore.codec.files.run_file import Result
from blockstore.errors import Busy, NoSpace
from blockstore.ids import RequestId
from blockstore.placement.policy import Policy
from blockstore.volume.chunks.deletion_queue import FragmentDeletionQueue
from blockstore.volume.chunks.node_services import OwnerServices
from blockstore.volume.chunks.pressure_driver import reclaiming_error
from blockstore.volume.journal.control_record import ControlRecordWriter
from blockstore.volume.journal.owner import OwnerCore
from blockstore.volume.journal.state import VolumeState
from blockstore.volume.journal.value_cache import ValueCache


@dataclass(frozen=True, slots=True)
class OwnerContext:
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

    def refuse_queued_write(self) -> NoSpace | Busy:
        """Build the error for an admitted write that no longer fits. Its retry waits for any reclaiming."""
        return reclaiming_error() if self.services.space.pressure.short else self.no_space()

    def no_space(self) -> NoSpace:
        """Build the `NoSpace` error for the volume's storage policy."""
        return NoSpace(f"the disks available to storage policy {self.record.policy}")
