"""The daily expiry passes of a cluster, or of an embedded store while it is open.

The control plane leader starts one process (`expiry/job.py`) for the buckets that are due, so that passes
neither block the node's event loop nor crash the node. The job stores each result in the control plane, so a
new leader continues with the remaining buckets. A former leader stops its job. Overlapping passes are safe
nevertheless, because every delete is conditional.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Sequence

import trio

from blockstore.codec.messages import ExpiryRun, ExpiryState, RecordExpiryRun
from blockstore.config import OPERATION_SECONDS
from blockstore.control.health.checks.expiry import overdue_seconds
from blockstore.control.service import ControlPlane
from blockstore.control.state.views import expiry_key
from blockstore.control.transactions import expiry_records
from blockstore.daemon.one_shot import is_one_shot
from blockstore.errors import BlockStoreError
from blockstore.ids import VolumeId
from blockstore.runtime.interfaces import Clock
lazy from blockstore.daemon.schedulers.job_process import run_job

log = logging.getLogger("blockstore.daemon")

POLL_SECONDS = 5.0
"""The interval between checks of the time and the leadership, while any bucket has rules."""
STALL_SECONDS = 60.0
"""The delay after a job that stored no result, so that such jobs do not start in a tight loop."""


class ExpiryScheduler:
    """Starts the expiry job when this node leads the control plane and a bucket is due."""

    def __init__(self, control: ControlPlane, clock: Clock, store: str, bundle: str) -> None:
        self._control, self._clock = control, clock
        self._store, self._bundle = store, bundle

    async def run(self, begin_seconds: float = 0.0) -> None:
        """Run passes as they become due, after an initial delay of `begin_seconds`, until cancelled."""
        control = self._control
        await control.started()
        await trio.sleep(begin_seconds)
        while True:
            while not control.views.expiries():
                await control.changed(control.revision, "expiry/")
            due = [] if is_one_shot() else self._find_due()
            if due and await self._run_while_leading(due) and all(map(self._is_unchanged, due)):
                await trio.sleep(STALL_SECONDS)
            else:
                await trio.sleep(POLL_SECONDS)

    def _find_due(self) -> list[ExpiryState]:
        """Return the buckets that this node should visit now, the longest overdue first."""
        if not self._control.is_leader:
            return []
        now = self._control.estimate_cluster_time()
        states = expiry_records.list_states(self._control.views, VolumeId(0))
        due = (state for state in states if overdue_seconds(state, now) >= 0)
        return sorted(due, key=lambda state: -overdue_seconds(state, now))

    def _is_unchanged(self, state: ExpiryState) -> bool:
        return self._control.views.modified(expiry_key(state.volume)) == state.revision

    async def _run_while_leading(self, due: Sequence[ExpiryState]) -> bool:
        """Run the job, and return False if it was stopped because this node lost the leadership."""

        async def stop_when_deposed() -> None:
            while self._control.is_leader:  # noqa: ASYNC110 - leadership changes have no event.
                await trio.sleep(POLL_SECONDS)
            nursery.cancel_scope.cancel()

        log.info("expiry_started buckets=%d", len(due))
        error: str | None = None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(stop_when_deposed)
            error = await self._run_job(due)
            nursery.cancel_scope.cancel()
        if error is None:
            log.info("expiry_stopped why='this node is no longer the leader'")
            return False
        log.log(logging.WARNING if error else logging.INFO, "expiry_ended error=%r", error)
        if error and (state := next(filter(self._is_unchanged, due), None)) is not None:
            await self._record_crash(state, error)
        return True

    async def _run_job(self, due: Sequence[ExpiryState]) -> str:
        """Run the job's process, and return why it failed or "". It stores the errors of passes itself."""
        buckets = [(state.bucket, state.volume) for state in due]
        job = json.dumps({"store": self._store, "bundle": self._bundle, "buckets": buckets})
        try:
            code, reason, _ = await run_job("blockstore.api.expiry_job", job.encode())
        except OSError as error:
            return f"The expiry process could not be started: {error}"
        return (reason or f"The expiry process exited with code {code}.") if code else ""

    async def _record_crash(self, state: ExpiryState, error: str) -> None:
        """Store the failure for the bucket at which the job ended, so that the next job starts after it."""
        control = self._control
        run = ExpiryRun(control.estimate_cluster_time(), error=error)
        message = RecordExpiryRun(state.volume, run, control.next_request(), state.revision)
        try:
            if (change := expiry_records.record_run(control.views, message)) is not None:
                deadline = self._clock.now() + OPERATION_SECONDS
                await control.transact(
                    change.compares, change.puts, request=change.request, deadline=deadline
                )
        except BlockStoreError as exc:
            log.warning("expiry_result_not_recorded bucket=%s why=%s", state.bucket, exc)
