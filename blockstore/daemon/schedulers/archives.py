"""The daily checks of archives in a cluster, or in an embedded store while it is open.

Each repository is checked by a process (`backup/archive/check_job.py`), so that a slow repository cannot
block the node. Checks only read, so they may overlap after a change of leader.
"""

from __future__ import annotations

import logging
import signal

import msgspec
import trio

from blockstore.codec.decode_errors import MALFORMED
from blockstore.codec.files.control_record import ArchiveAccessRecord
from blockstore.codec.messages import ArchiveCheck, ArchiveView, RecordArchiveCheck
from blockstore.config import OPERATION_SECONDS
from blockstore.control.service import ControlPlane
from blockstore.control.transactions.archive_watch import find_access, find_due, record_check
from blockstore.daemon.one_shot import is_one_shot
from blockstore.errors import BlockStoreError
from blockstore.runtime.interfaces import Clock
lazy from blockstore.daemon.schedulers.job_process import run_job

log = logging.getLogger("blockstore.daemon")

POLL_SECONDS = 60.0
"""The interval between checks of the time and the leadership, while the store has archives."""


class ArchiveScheduler:
    """Checks the archives that are due on this node, one repository at a time."""

    def __init__(self, control: ControlPlane, clock: Clock, *, is_embedded: bool) -> None:
        self._control, self._clock, self._is_embedded = control, clock, is_embedded

    async def run(self, begin_seconds: float = 0.0) -> None:
        """Run checks as they become due, after an initial delay of `begin_seconds`, until cancelled."""
        control = self._control
        await control.started()
        await trio.sleep(begin_seconds)
        while True:
            while not control.views.archives():
                await control.changed(control.revision, "archive/")
            revision = control.revision
            due = find_due(control.views, control.me, self._clock.wall(), is_leader=control.is_leader)
            for repository, archives in () if is_one_shot() else due.items():
                try:
                    await self._check(repository, archives)
                except BlockStoreError as error:
                    log.warning("archive_check_not_recorded repository=%r why=%s", repository, error)
            with trio.move_on_after(POLL_SECONDS):
                await control.changed(revision, "archive-access/")

    async def _check(self, repository: str, archives: list[ArchiveView]) -> None:
        control = self._control
        access = find_access(control.views, repository)
        for check in await self._run_job(access, archives):
            if find_access(control.views, repository) != access:
                return  # The archives remain due, and are checked with the new settings.
            log.info("archive_checked name=%s outcome=%s detail=%r", check.name, check.outcome, check.detail)
            message = RecordArchiveCheck(check, control.next_request())
            if (change := record_check(control.views, message, self._clock.wall())) is not None:
                deadline = self._clock.now() + OPERATION_SECONDS
                await control.transact(
                    change.compares, change.puts, request=change.request, deadline=deadline
                )

    async def _run_job(self, access: ArchiveAccessRecord, archives: list[ArchiveView]) -> list[ArchiveCheck]:
        job = {
            "archives": archives, "secret": access.secret, "environment": dict(access.environment),
            "is_local": self._is_embedded or bool(access.node),
        }  # fmt: skip
        try:
            code, reason, output = await run_job(
                "blockstore.backup.archive.check_job", msgspec.json.encode(job), capture_stdout=True
            )
            if not code:
                return msgspec.json.decode(output, type=list[ArchiveCheck])
            detail = reason or f"The check exited with code {code}."
            if code == -signal.SIGALRM:
                detail = "The check timed out."
        except (*MALFORMED, OSError) as error:
            detail = f"The check could not be run: {error}"
        return [
            ArchiveCheck(archive.name, archive.backup_name, archive.repository, "unreachable", detail)
            for archive in archives
        ]
