"""When the expiry scheduler starts and stops its job, and what it records when the job crashes."""

from __future__ import annotations

import json
import subprocess

import pytest
import trio
from trio.testing import MockClock

from blockstore.codec.files.control_record import Transaction
from blockstore.codec.messages import ChangeExpiry
from blockstore.control.transactions.expiry_records import change_record
from blockstore.daemon.one_shot import one_shot_command
from blockstore.daemon.schedulers.expiry import POLL_SECONDS, STALL_SECONDS, ExpiryScheduler
from blockstore.ids import VolumeId
from blockstore.schedules.expiry_passes import DAY_SECONDS, RETRY_SECONDS
from tests.unit.control.test_expiry_records import ExpiryHarness


class FakeNode:
    """The control plane, clock and processes of a leader with two buckets that fall due at time 0."""

    def __init__(self) -> None:
        self.cluster = ExpiryHarness().cluster
        self.views, self.next_request = self.cluster.views, self.cluster.requests.next
        for volume in (1, 2):
            message = ChangeExpiry(VolumeId(volume), "confirm", self.next_request(), b"a")
            self.cluster.apply(change_record(self.views, message, 10.5 * DAY_SECONDS))
        self.is_leader, self.exit_code, self.job_seconds = True, 0, 0.0
        self.jobs: list[list[str]] = []
        self.n_running = 0
        self.started, self.now = trio.lowlevel.checkpoint, trio.current_time

    def estimate_cluster_time(self) -> float:
        return 11 * DAY_SECONDS + trio.current_time()

    async def transact(self, compares, puts, *, request, deadline) -> None:
        self.cluster.apply(Transaction(request, compares, puts))

    async def run_process(self, command, *, stdin, **options) -> subprocess.CompletedProcess:
        self.jobs.append([name for name, _ in json.loads(stdin)["buckets"]])
        self.n_running += 1
        try:
            await trio.sleep(self.job_seconds)
        finally:
            self.n_running -= 1
        return subprocess.CompletedProcess(command, self.exit_code, b"", b"Traceback\nMemoryError\n")


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch) -> FakeNode:
    fake = FakeNode()
    monkeypatch.setattr(trio, "run_process", fake.run_process)
    return fake


async def test_only_the_leader_runs_a_job(
    autojump_clock: MockClock, node: FakeNode, nursery: trio.Nursery
) -> None:
    node.is_leader, node.job_seconds = False, 1_000
    nursery.start_soon(ExpiryScheduler(node, node, "", "").run)
    await trio.sleep(100)
    assert node.jobs == []
    node.is_leader = True
    await trio.sleep(100)
    assert (node.jobs, node.n_running) == ([["logs", "other"]], 1)
    node.is_leader = False
    await trio.sleep(2 * POLL_SECONDS)
    assert node.n_running == 0
    assert [record.last_run for record in node.views.expiries()] == [None, None]


async def test_a_crash_is_recorded_and_does_not_block_other_buckets(
    autojump_clock: MockClock, node: FakeNode, nursery: trio.Nursery
) -> None:
    node.exit_code = 1
    nursery.start_soon(ExpiryScheduler(node, node, "", "").run)
    await trio.sleep(RETRY_SECONDS - 1)
    assert node.jobs == [["logs", "other"], ["other"]]
    assert [record.last_run.error for record in node.views.expiries()] == ["MemoryError"] * 2
    await trio.sleep(4 * POLL_SECONDS)
    assert len(node.jobs) == 4


async def test_a_job_without_results_is_not_restarted_immediately(
    autojump_clock: MockClock, node: FakeNode, nursery: trio.Nursery
) -> None:
    nursery.start_soon(ExpiryScheduler(node, node, "", "").run)
    await trio.sleep(1.5 * STALL_SECONDS)
    assert len(node.jobs) == 2


async def test_a_one_shot_command_starts_no_job(
    autojump_clock: MockClock, node: FakeNode, nursery: trio.Nursery
) -> None:
    with one_shot_command():
        nursery.start_soon(ExpiryScheduler(node, node, "", "").run)
        await trio.sleep(100)
        assert node.jobs == []
    await trio.sleep(2 * POLL_SECONDS)
    assert len(node.jobs) == 1
