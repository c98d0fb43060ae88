"""Registration of a running node with the control plane: its addresses, generation and disks.

Registration begins after `generation_driver.py` has determined that the node may participate.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping

import trio

from blockstore import config
from blockstore.codec.files.control_record import Transaction
from blockstore.control.admission import is_own_certificate
from blockstore.control.capacities import CAPACITY_CHECK_SECONDS, DiskSpace, update_capacities
from blockstore.control.generation_driver import GenerationTracker
from blockstore.control.replica import Replica
from blockstore.control.state.views import node_key
from blockstore.control.transactions.commands import NodeEndpoints, record_node_start, update_level
from blockstore.control.transactions.node_keys import with_next_key
from blockstore.errors import BlockStoreError, RunsElsewhere, TransactionConflict
from blockstore.ids import DiskId
from blockstore.runtime.interfaces import Clock, host_port
from blockstore.runtime.task_failures import TaskGuard

log = logging.getLogger("blockstore.control")


class NodeAnnouncer:
    """Announces this run of the node and keeps its records up to date."""

    def __init__(
        self,
        replica: Replica,
        clock: Clock,
        aging: GenerationTracker,
        event: Callable[[str, str], None],
        fingerprint: str,
    ) -> None:
        """Create the announcer.

        The node is announced only if `fingerprint` is that of its own certificate.
        """
        self.incarnation = 0
        """The incarnation of this run; 0 until it is announced."""
        self.started = trio.Event()
        self._me, self._replica, self._clock, self._generations = replica.me, replica, clock, aging
        self._event, self._fingerprint = event, fingerprint
        self._guard = TaskGuard(clock, event, replica.me)
        self._machine = ""

    async def run(
        self, listening: NodeEndpoints, capacities: Callable[[], Mapping[DiskId, DiskSpace]]
    ) -> None:
        """Commit the incarnation, addresses, feature level and generation, then keep the records current.

        Waits indefinitely for a leader.

        Raises:
            RunsElsewhere: Another daemon has started to run as this node.
        """
        aging, self._machine = self._generations, listening.machine
        await aging.begin((listening.host, listening.port))
        await self._announce(listening, capacities)
        if aging.restore_reason:
            self._event(
                "node-put-back", f"Node {self._me} was restored from an older copy: {aging.restore_reason}."
            )
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._guard.wrap("node record", self._maintain_record))
            nursery.start_soon(self._guard.wrap("disk capacities", self._report_capacities, capacities))
            nursery.start_soon(self._advance_generation_hourly)
            await aging.is_replaced.wait()
            raise RunsElsewhere(self._me, aging.replaced_at)

    async def _announce(
        self, listening: NodeEndpoints, capacities: Callable[[], Mapping[DiskId, DiskSpace]]
    ) -> None:
        """Record this node's start in the control plane, retrying until it is committed."""
        replica, aging, request = self._replica, self._generations, self._replica.next_request()
        while not self.started.is_set():
            views, revision = replica.last_known_views, replica.revision
            record = views.node(self._me)
            if record is None or not is_own_certificate(views, record, self._fingerprint):
                # Either the replica does not list this node yet, or no peer would admit its certificate.
                await replica.changed(revision, node_key(self._me))
                continue
            if 0 < aging.generation <= record.age:
                await aging.advance()
            start = record_node_start(
                views, node=self._me, listening=listening, capacities=capacities(), request=request,
                age=aging.generation, put_back=aging.restored_disks,
            )  # fmt: skip
            start = with_next_key(views, start, self._me, self._fingerprint, self._clock.wall())
            if await self._try_submit(start, revision):
                own_record = replica.views.node(self._me)
                assert own_record is not None  # the local replica has applied the transaction
                self.incarnation = own_record.incarnation
                self.started.set()

    async def _maintain_record(self) -> None:
        """Keep the feature level, generation and machine in this node's record current.

        A later incarnation in the record belongs to a daemon that runs from a copy of this directory. In that
        case this daemon must exit.
        """
        replica = self._replica
        while True:
            revision, record = replica.revision, replica.views.node(self._me)
            if record is not None and record.incarnation > self.incarnation:
                raise RunsElsewhere(self._me, host_port(record.host, record.port))
            if not await self._report_level_and_generation():
                await replica.changed(revision, node_key(self._me))

    async def _advance_generation_hourly(self) -> None:
        """Advance the generation hourly, so that a copy of a running node is also recognized as stale."""
        while self._generations.generation:
            await self._clock.sleep_until(self._clock.now() + config.GENERATION_SECONDS)
            await self._guard.run("generation", self._generations.advance)
            # After a timeout or a conflict, this is retried when the record next changes.
            await self._guard.run("generation", self._report_level_and_generation)

    async def _report_level_and_generation(self) -> bool:
        """Try to update the feature level and generation in the record. Return True if they were outdated."""
        replica, request = self._replica, self._replica.next_request()
        revision = replica.revision
        transaction = update_level(
            replica.views,
            node=self._me,
            request=request,
            age=self._generations.generation,
            machine=self._machine,
        )
        if transaction is not None:
            await self._try_submit(transaction, revision)
        return transaction is not None

    async def _report_capacities(self, capacities: Callable[[], Mapping[DiskId, DiskSpace]]) -> None:
        """Report capacity changes, which occur as other programs fill the disks or free space.

        The interval is measured on the wall clock, because the monotonic clock of an idle store pauses.
        """
        replica, checked_at, put_back = self._replica, self._clock.wall(), self._generations.restored_disks
        while True:
            await self._clock.sleep_until(self._clock.now() + 1.0)
            if (
                abs(self._clock.wall() - checked_at) < CAPACITY_CHECK_SECONDS
                and put_back == self._generations.restored_disks
            ):
                continue
            checked_at, put_back = self._clock.wall(), self._generations.restored_disks
            revision, request = replica.revision, replica.next_request()
            transaction = update_capacities(
                replica.views, node=self._me, capacities=capacities(), request=request, put_back=put_back
            )
            if transaction is not None:
                await self._try_submit(transaction, revision)  # on failure, retried at the next check

    async def _try_submit(self, transaction: Transaction, revision: int) -> bool:
        """Submit a transaction built at `revision`. Return True if it was applied, False to rebuild it."""
        try:
            await self._replica.submit(transaction, self._clock.now() + config.OPERATION_SECONDS)
        except TransactionConflict:
            with trio.move_on_after(config.HEARTBEAT_SECONDS):
                await self._replica.changed(revision)
        except BlockStoreError as error:
            if not error.retry:
                raise
            log.warning("node_registration_retry why=%s", error)
        else:
            return True
        return False
