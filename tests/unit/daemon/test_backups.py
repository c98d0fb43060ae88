"""Start times of scheduled backups."""

from __future__ import annotations

import subprocess
from types import SimpleNamespace

import pytest
import trio

from blockstore.codec.files.control_record import BackupRunRecord, BackupScheduleRecord, Transaction
from blockstore.daemon.schedulers.backups import POLL_SECONDS, RETRY_SECONDS, BackupScheduler
from blockstore.errors import QuorumLost, TransactionConflict
from blockstore.schedules.slots import parse_schedule
from tests.unit.control.test_backup_outcomes import NOON, Runs

NOW = 1.79e9
SLOT = parse_schedule("weekly=8", "UTC", 0).slot(NOW)


@pytest.mark.parametrize(
    ("ended", "error", "is_due"),
    [
        (10, "", False),
        (10, "no answer", False),
        (RETRY_SECONDS + 1, "", False),
        (RETRY_SECONDS + 1, "no answer", True),
        (-86_400, "no answer", True),  # the clock was ahead when it ended
    ],
)
def test_failed_backup_is_retried_within_its_slot(ended: float, error: str, is_due: bool) -> None:
    last = BackupRunRecord("/r", SLOT, NOW - ended, error)
    control = SimpleNamespace(leader=1, me=1, views=SimpleNamespace(backup_run=lambda _: last))
    backups = BackupScheduler(control, SimpleNamespace(wall=lambda: NOW), "", "")
    record = BackupScheduleRecord("/r", "weekly=8", "UTC", 0, 0.0, 0, "secret", ())
    assert backups._due(record) == (SLOT if is_due else None)


async def test_backup_runs_again_if_result_was_not_recorded(autojump_clock, nursery, monkeypatch) -> None:
    """The control plane has no leader when the backup finishes."""
    begun: list[float] = []

    async def run_process(command, **options):
        begun.append(trio.current_time())
        return subprocess.CompletedProcess(command, 0, b"", b"")

    async def transact(*_, **options):
        raise QuorumLost("Control", 1, 2)

    record = BackupScheduleRecord("/r", "weekly=8", "UTC", 0, 0.0, 0, "secret", ())
    views = SimpleNamespace(
        backup_schedules=lambda: [record], backup_schedule=lambda _: record, backup_run=lambda _: None,
        credentials=list, modified=lambda _: 0, backup_outcome=lambda *_: None, common_level=lambda: 8,
    )  # fmt: skip
    control = SimpleNamespace(
        leader=1, me=1, views=views, started=trio.lowlevel.checkpoint, next_request=lambda: None,
        transact=transact,
    )  # fmt: skip
    monkeypatch.setattr(trio, "run_process", run_process)
    clock = SimpleNamespace(wall=lambda: NOW, now=trio.current_time)
    nursery.start_soon(BackupScheduler(control, clock, "", "").run)
    await trio.sleep(POLL_SECONDS + 1)
    assert len(begun) == 2


async def test_long_backup_is_reported_as_running_and_then_as_ended(autojump_clock, nursery, monkeypatch):
    async def run_process(command, **options):
        await trio.sleep(3_600)
        return subprocess.CompletedProcess(command, -9, b"", b"")

    conflicts = [TransactionConflict("key")]

    async def transact(compares, puts, deletes, *, request, deadline):
        if len(puts) > 1 and conflicts:
            raise conflicts.pop()
        runs.cluster.apply(Transaction(request, compares, puts, deletes))

    runs = Runs()
    runs.schedule()
    control = SimpleNamespace(
        leader=1, me=1, views=runs.views, started=trio.lowlevel.checkpoint, next_request=runs.request,
        transact=transact,
    )  # fmt: skip
    monkeypatch.setattr(trio, "run_process", run_process)
    clock = SimpleNamespace(wall=lambda: NOON + trio.current_time(), now=trio.current_time)
    nursery.start_soon(BackupScheduler(control, clock, "", "").run)
    await trio.sleep(3_590)
    assert runs.states(clock.wall()) == ["none+running"]
    await trio.sleep(600)
    assert (runs.states(clock.wall()), conflicts) == (["failed"], [])
