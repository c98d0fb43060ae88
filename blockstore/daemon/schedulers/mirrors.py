"""The copiers of a cluster, or of an embedded store while it is open.

One node is responsible for each peer that is mirrored: the configured node, or else the control plane leader.
It keeps one process (`mirroring/job.py`) running for that peer, so that copying neither blocks the node's
event loop nor crashes the node. A copier stores no position, so any node can continue after a kill. Two
copiers can overlap after a change of leader, which the volume's owner makes safe.
"""

from __future__ import annotations

import json
import logging
import os

import trio
from msgspec.structs import replace

from blockstore.codec.files.control_record import PeerRecord
from blockstore.codec.messages import MirrorReport, RecordMirrorReport
from blockstore.config import OPERATION_SECONDS
from blockstore.control.service import ControlPlane
from blockstore.control.transactions import mirror_records
from blockstore.daemon.one_shot import is_one_shot
from blockstore.errors import BlockStoreError
from blockstore.runtime.interfaces import Clock
lazy from blockstore.daemon.schedulers.job_process import run_job

log = logging.getLogger("blockstore.daemon")

POLL_SECONDS = 1.0
"""The interval between checks of the leadership, while any volume is mirrored."""
RESTART_SECONDS_MIN = 1.0
RESTART_SECONDS_MAX = 60.0
"""The delay before a copier is restarted doubles between these bounds while it keeps ending early."""


class MirrorScheduler:
    """Keeps a copier running for each peer that this node is responsible for."""

    def __init__(self, control: ControlPlane, clock: Clock, store: str, bundle: str) -> None:
        self._control, self._clock = control, clock
        self._store, self._bundle = store, bundle

    async def run(self, begin_seconds: float = 0.0) -> None:
        """Start and stop copiers, after an initial delay of `begin_seconds`, until cancelled."""
        control = self._control
        await control.started()
        await trio.sleep(begin_seconds)
        running: dict[PeerRecord, trio.CancelScope] = {}  # A changed peer gets a new copier.
        async with trio.open_nursery() as nursery:
            while True:
                assigned = self._find_assigned()
                for peer in [peer for peer in running if peer not in assigned]:
                    log.info("mirror_job_stopped peer=%s", peer.name)
                    running.pop(peer).cancel()
                for peer in assigned:
                    if peer not in running:
                        running[peer] = trio.CancelScope()
                        nursery.start_soon(self._supervise, peer.name, running[peer])
                if control.views.mirrors() or control.views.sites():
                    await trio.sleep(POLL_SECONDS)
                else:
                    await control.changed(control.revision, ("mirror/", "site/"))

    def _find_assigned(self) -> list[PeerRecord]:
        """Return the peers whose copier this node should run. The leader replaces a removed node."""
        if is_one_shot():
            return []
        control, views = self._control, self._control.views
        used = {record.peer for record in views.mirrors()} | {site.peer for site in views.sites()}
        return [
            peer
            for peer in views.peers()
            if peer.name in used
            and (control.is_leader if views.node(peer.node) is None else peer.node == control.me)
        ]

    async def _supervise(self, peer: str, scope: trio.CancelScope) -> None:
        """Run the peer's copier, and restart it whenever it ends."""
        delay = RESTART_SECONDS_MIN
        with scope:
            while True:
                log.info("mirror_job_started peer=%s", peer)
                started = self._clock.now()
                error = await self._run_job(peer)
                log.warning("mirror_job_ended peer=%s error=%r", peer, error)
                if self._clock.now() - started > RESTART_SECONDS_MAX:
                    delay = RESTART_SECONDS_MIN
                if delay > RESTART_SECONDS_MIN:  # A single restart is not worth a warning in the status.
                    await self._record_crash(peer, error)
                await trio.sleep(delay)
                delay = min(2 * delay, RESTART_SECONDS_MAX)

    async def _run_job(self, peer: str) -> str:
        """Run the copier's process, and return why it ended. It stores the errors of cycles itself."""
        job = json.dumps({"store": self._store, "bundle": self._bundle, "peer": peer, "parent": os.getpid()})
        try:
            code, reason, _ = await run_job("blockstore.api.mirror_job", job.encode())
        except OSError as error:
            return f"The copier could not be started: {error}"
        return reason or f"The copier exited with code {code}."

    async def _record_crash(self, peer: str, error: str) -> None:
        """Store the error for each mirror of the peer that does not show it yet."""
        control = self._control
        for volume in [record.volume for record in control.views.mirrors() if record.peer == peer]:
            record = control.views.mirror(volume)
            last = (record and record.report) or MirrorReport(0.0)
            if last.error == error[: mirror_records.ERROR_CHARS_MAX]:
                continue
            report = replace(last, time=self._clock.wall(), error=error)
            message = RecordMirrorReport(volume, report, control.next_request())
            try:
                if (change := mirror_records.record_report(control.views, message)) is not None:
                    deadline = self._clock.now() + OPERATION_SECONDS
                    await control.transact(
                        change.compares, change.puts, request=change.request, deadline=deadline
                    )
            except BlockStoreError as exc:
                log.warning("mirror_report_not_recorded peer=%s why=%s", peer, exc)
                return
