"""Scheduled backups of a cluster, or of an embedded store while it is open.

One node is responsible for each repository: the configured node, or else the control plane leader. A backup
runs in its own process (`backup/job.py`) with the node's certificate, so it neither blocks the node's event
loop nor crashes the node. The control plane records the last finished time slot, so a new leader does not
repeat it. Repositories tolerate the concurrent backups that a leader change can cause.
"""

from __future__ import annotations

import json
import logging
import secrets
from contextlib import suppress

import trio
from msgspec.structs import astuple

from blockstore.codec.files.backup_file import SavedCredential
from blockstore.codec.files.control_record import BackupRunRecord, BackupScheduleRecord
from blockstore.codec.messages import NoteBackupRun
from blockstore.config import BACKUP_RENEW_SECONDS, OPERATION_SECONDS
from blockstore.control.service import ControlPlane
from blockstore.control.state.transaction_builder import TransactionBuilder
from blockstore.control.state.views import backup_run_key
from blockstore.control.transactions.backup_outcomes import note_backup_run
from blockstore.control.transactions.credentials import credential_views
from blockstore.errors import BlockStoreError, InvalidRequest, TransactionConflict
from blockstore.runtime.interfaces import Clock
from blockstore.schedules.clock_skew import is_in_future
from blockstore.schedules.slots import parse_schedule
lazy from blockstore.daemon.schedulers.job_process import run_job

log = logging.getLogger("blockstore.daemon")

POLL_SECONDS = 5.0
RETRY_SECONDS = 900.0
"""The delay before a failed backup is retried."""
CONFLICT_SECONDS = 0.1
"""The time for the local replica to receive a conflicting report."""
ERROR_CHARS_MAX = 500


class BackupScheduler:
    def __init__(self, control: ControlPlane, clock: Clock, store: str, bundle: str) -> None:
        self._control, self._clock = control, clock
        self._store, self._bundle = store, bundle
        self._running: set[str] = set()

    async def run(self, begin_seconds: float = 0.0) -> None:
        """Start backups as they become due, after an initial delay of `begin_seconds`, until cancelled.

        Cancellation interrupts a running backup, and the next backup resumes it.
        """
        await self._control.started()
        await trio.sleep(begin_seconds)
        async with trio.open_nursery() as nursery:
            while True:
                for record in self._control.views.backup_schedules():
                    slot = self._due(record)
                    if slot is not None:
                        self._running.add(record.place)
                        nursery.start_soon(self._run_backup, record, slot)
                await trio.sleep(POLL_SECONDS)

    def _due(self, record: BackupScheduleRecord) -> float | None:
        """Return the time slot for which this node should start a backup now, or None."""
        control, now = self._control, self._clock.wall()
        if (record.node or control.leader) != control.me or record.place in self._running:
            return None
        try:
            slot = parse_schedule(record.keep, record.zone, record.minute).slot(now)
        except InvalidRequest as error:
            log.warning("backup_schedule_invalid repository=%s why=%s", record.place, error)
            return None
        last = control.views.backup_run(record.place)
        if last is None or is_in_future(last.finished, now):
            return slot
        if last.slot == slot and (not last.error or now - last.finished < RETRY_SECONDS):
            return None
        return slot

    async def _run_backup(self, record: BackupScheduleRecord, slot: float) -> None:
        """Run one backup in a subprocess and record its result in the control plane."""
        log.info("backup_started repository=%s", record.place)
        job = {
            "place": record.place, "secret": record.secret, "environment": dict(record.environment),
            "keep": record.keep, "zone": record.zone, "minute": record.minute, "slot": slot,
            "store": self._store, "bundle": self._bundle,
            "credentials": [
                astuple(SavedCredential.of(view))
                for view in credential_views(self._control.views, self._clock.wall())
                if not view.revoked and view.role != "join"
            ],
        }  # fmt: skip
        run = secrets.randbits(62) + 1
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._report_running, record.place, run)
                error = await self._run_job(json.dumps(job).encode())
                nursery.cancel_scope.cancel()
            level = logging.WARNING if error else logging.INFO
            log.log(level, "backup_ended repository=%s error=%r", record.place, error)
            result = BackupRunRecord(record.place, slot, self._clock.wall(), error[:ERROR_CHARS_MAX])
            await self._record(record.place, run, result)
        except BlockStoreError as exc:
            log.warning("backup_result_not_recorded repository=%s why=%s", record.place, exc)
        finally:
            self._running.discard(record.place)

    @staticmethod
    async def _run_job(job: bytes) -> str:
        """Run the backup process, and return its error or ""."""
        try:
            code, reason, _ = await run_job("blockstore.backup.job", job)
        except OSError as error:
            return f"the backup process could not be started: {error}"
        return (reason or f"the backup process exited with code {code}") if code else ""

    async def _report_running(self, repository: str, run: int) -> None:
        while True:
            with suppress(BlockStoreError):  # The next report may reach a leader.
                await self._record(repository, run, None)
            await trio.sleep(BACKUP_RENEW_SECONDS)

    async def _record(self, repository: str, run: int, result: BackupRunRecord | None) -> None:
        """Commit that a run is in progress, or its `result`, unless its schedule has been removed."""
        control, deadline = self._control, self._clock.now() + OPERATION_SECONDS
        state = "running" if result is None else "failed" if result.error else "succeeded"
        while control.views.backup_schedule(repository) is not None:
            request, draft = control.next_request(), TransactionBuilder(control.views)
            message = NoteBackupRun(repository, "", run, state, result.error if result else "", request)
            draft.include(note_backup_run(control.views, message, self._clock.wall()))
            if result is not None:
                draft.put(backup_run_key(repository), result)
            change = draft.finish(request)
            try:
                if change.puts:
                    await control.transact(
                        change.compares, change.puts, change.deletes, request=request, deadline=deadline
                    )
            except TransactionConflict:
                await trio.sleep(CONFLICT_SECONDS)
            else:
                return
