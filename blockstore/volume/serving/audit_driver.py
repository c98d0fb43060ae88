"""The driver that copies a volume's audit events to the control plane. `audit.py` makes the decisions.

An audited request is acknowledged only when its events are stored, and a checkpoint is committed only then.
After a crash, replay refills the outbox, and the volume's mark shows which events are already stored.
"""

from __future__ import annotations

import logging
from collections import deque

import trio

from blockstore.codec.files.control_record import AuditMarkRecord
from blockstore.codec.files.journal_record import AuditStamp, CommandsClosedRecord, SnapshotDeleteRecord
from blockstore.codec.files.run_file import Result
from blockstore.codec.messages import Failed, VolumeCall
from blockstore.config import OPERATION_SECONDS
from blockstore.control.state import audit_trail
from blockstore.control.state.transaction_builder import TransactionBuilder
from blockstore.control.state.views import audit_mark_key, delete_logging_key, name_key
from blockstore.control.transactions.deleted_parents import is_deleted_parent
from blockstore.errors import BlockStoreError, Busy, TransactionConflict
from blockstore.runtime.interfaces import Peer
from blockstore.runtime.task_failures import accepts_tasks
from blockstore.volume.journal.control_record import wait_for_catch_up
from blockstore.volume.journal.owner import OnResult
from blockstore.volume.journal.owner_context import OwnerContext
from blockstore.volume.serving import audit

log = logging.getLogger("blockstore.audit")

WAITING_MAX = 4_096
"""The limit for unpublished records and for responses that wait for them. Further requests are busy."""
RETRY_SECONDS = 0.5

_FIRST_MARK = AuditMarkRecord((0, 0, 0))


class VolumeAuditor:
    def __init__(self, tenure: OwnerContext) -> None:
        self._services, self._record, self._state = tenure.services, tenure.record, tenure.state
        self._control_record, self._applied = tenure.control_record, tenure.applied
        self._logging_key = delete_logging_key(tenure.record.volume)
        self._waiting: deque[tuple[int, OnResult, Result]] = deque()
        """Results, each with the volume's sequence when it began to wait."""
        self._lock: trio.Lock | None = None
        self._nursery: trio.Nursery | None = None
        self._is_publishing = False
        if is_deleted_parent(tenure.record):
            tenure.state.audit_outbox.clear()  # Its mark is gone, and no entry is both acknowledged and new.

    def attach(self, nursery: trio.Nursery) -> None:
        """Publish in `nursery` from now on, beginning with the events that replay has found."""
        self._nursery = nursery
        self._wake()

    def find_stamp(self, peer: Peer, message: VolumeCall) -> AuditStamp | None:
        """Return the stamp for a request of `AUDITABLE_OPS`, or None if it is not audited.

        Raises:
            Busy: Too many events are waiting for the control plane.
        """
        views, kind, op = self._services.control.views, self._record.kind, message.op
        logs_deletes = bool(views.modified(self._logging_key) and audit.find_deleted_names(op, kind))
        is_restore = audit.is_restore(message, kind, self._state.sessions)
        if not audit.is_configuration(op) and not (
            logs_deletes or is_restore or audit.is_snapshot_removal(op) or audit.find_fenced_host(op, kind)
        ):
            return None
        if len(self._state.audit_outbox) >= WAITING_MAX:
            raise Busy("too many audit events are waiting for the control plane")
        return AuditStamp(
            self._services.clock.wall(), self._services.me, audit_trail.credential_of(views, peer),
            audit_trail.known_access_key(views, peer, message.access_key), is_restore, logs_deletes,
        )  # fmt: skip

    async def commit_own(self, record: SnapshotDeleteRecord | CommandsClosedRecord) -> None:
        """Let a scheduled snapshot or undoable commands give way, and publish the event."""
        stamp = AuditStamp(self._services.clock.wall(), self._services.me, is_scheduled=True)
        await self._applied(record.request, audit.with_stamp(record, stamp))
        self._wake()

    def after_publishing(self, on_result: OnResult) -> OnResult:
        """Return a callback that delays a successful result until all earlier events are stored."""

        def delay(result: Result | BlockStoreError) -> None:
            if isinstance(result, Failed | BlockStoreError) or not self._state.audit_outbox:
                on_result(result)
            elif len(self._waiting) >= WAITING_MAX:
                on_result(Busy("too many audit events are waiting for the control plane"))
            else:
                self._waiting.append((self._state.sequence, on_result, result))
            self._wake()

        return delay

    def abandon_all(self) -> list[OnResult]:
        """Return the callbacks of the waiting results when the owner stops."""
        waiting, self._waiting, self._nursery = self._waiting, deque(), None
        return [on_result for _, on_result, _ in waiting]

    def _wake(self) -> None:
        """Start publishing unless the outbox is empty. An idle volume has no task."""
        if self._state.audit_outbox and not self._is_publishing and accepts_tasks(self._nursery):
            self._is_publishing = True
            self._nursery.start_soon(self._publish_all)

    async def _publish_all(self) -> None:
        try:
            while self._state.audit_outbox:
                try:
                    await self.flush()
                except BlockStoreError as error:
                    log.warning("audit_retry volume=%d why=%s", self._record.volume, error)
                    await trio.sleep(RETRY_SECONDS)
        finally:
            self._is_publishing = False

    async def flush(self) -> None:
        """Store the events of all records that have been applied so far.

        Raises:
            Deposed: The ownership has changed.
            BlockStoreError: A control plane transaction failed.
        """
        outbox, through = self._state.audit_outbox, self._state.sequence
        while outbox and outbox[0].sequence <= through:
            self._lock = self._lock or trio.Lock()
            async with self._lock:
                del outbox[: await self._publish_batch()]
            while self._waiting and (not outbox or self._waiting[0][0] < outbox[0].sequence):
                _, on_result, result = self._waiting.popleft()
                on_result(result)

    async def _publish_batch(self) -> int:
        """Commit one batch of events, and return the number of outbox entries that are finished."""
        control, record = self._services.control, self._record
        views, revision = control.views, control.revision
        self._control_record.current()
        mark = views.audit_mark(record.volume) or _FIRST_MARK
        batch = audit.plan_batch(self._state.audit_outbox, mark, record.name, record.kind)
        if not batch.events:
            return batch.n_finished
        draft = TransactionBuilder(views)
        draft.rely_on(name_key(record.name))  # Deleting the volume also deletes its mark.
        draft.put(audit_mark_key(record.volume), batch.mark)
        change = audit_trail.with_events(views, draft.finish(control.next_request()), batch.events)
        try:
            await control.transact(
                change.compares, change.puts, change.deletes, request=change.request,
                deadline=self._services.clock.now() + OPERATION_SECONDS,
            )  # fmt: skip
        except TransactionConflict:
            await wait_for_catch_up(control, revision)
            return 0
        for event in batch.events:
            log.info("audit code=%s text=%r", event.code, audit_trail.describe(event))
        return batch.n_finished
