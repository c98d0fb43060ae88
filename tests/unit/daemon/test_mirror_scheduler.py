"""Which node runs a peer's copier, and what happens when the copier ends."""

from __future__ import annotations

import json
import subprocess

import pytest
import trio
from trio.testing import MockClock

from blockstore.codec.files.control_record import Transaction
from blockstore.daemon.one_shot import one_shot_command
from blockstore.daemon.schedulers.mirrors import MirrorScheduler
from tests.unit.control.test_mirror_records import MirrorHarness


class FakeNode(MirrorHarness):
    """The control plane, clock and processes of node 1, with one mirror of the peer `berlin`."""

    def __init__(self) -> None:
        super().__init__()
        for build in (self.peer, lambda: self.peer(name="unused"), self.mirror):
            self.apply(build())
        self.me, self.is_leader, self.revision, self.next_request = 1, True, 0, self.request
        self.job_seconds, self.n_started = 1e6, 0
        self.running: list[str] = []
        self.started, self.now, self.wall = trio.lowlevel.checkpoint, trio.current_time, trio.current_time

    async def changed(self, revision: int, folder: str) -> None:
        await trio.sleep(1)

    async def transact(self, compares, puts, *, request, deadline) -> None:
        self.apply(Transaction(request, compares, puts))

    async def run_process(self, command, *, stdin, **options) -> subprocess.CompletedProcess:
        peer = json.loads(stdin)["peer"]
        self.running.append(peer)
        self.n_started += 1
        try:
            await trio.sleep(self.job_seconds)
        finally:
            self.running.remove(peer)
        return subprocess.CompletedProcess(command, 1, b"", b"Traceback\nMemoryError\n")

    async def settle(self) -> list[str]:
        await trio.sleep(10.5)
        return self.running


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch) -> FakeNode:
    fake = FakeNode()
    monkeypatch.setattr(trio, "run_process", fake.run_process)
    return fake


async def test_only_the_responsible_node_runs_a_copier(
    autojump_clock: MockClock, node: FakeNode, nursery: trio.Nursery
) -> None:
    nursery.start_soon(MirrorScheduler(node, node, "", "").run)
    assert await node.settle() == ["berlin"]
    node.is_leader = False
    assert await node.settle() == []
    node.apply(node.peer(node=1))
    assert await node.settle() == ["berlin"]
    node.is_leader = True
    node.apply(node.peer(node=2))
    assert await node.settle() == []


async def test_a_copier_restarts_for_new_settings_and_ends_with_the_last_mirror(
    autojump_clock: MockClock, node: FakeNode, nursery: trio.Nursery
) -> None:
    nursery.start_soon(MirrorScheduler(node, node, "", "").run)
    await node.settle()
    node.apply(node.peer(rate=5))
    assert (await node.settle(), node.n_started) == (["berlin"], 2)
    node.apply(node.mirror(""))
    assert await node.settle() == []


async def test_repeated_crashes_are_reported_and_slow_down(
    autojump_clock: MockClock, node: FakeNode, nursery: trio.Nursery
) -> None:
    node.job_seconds = 0
    nursery.start_soon(MirrorScheduler(node, node, "", "").run)
    await trio.sleep(0.5)
    assert node.views.mirror(1).report is None
    await trio.sleep(200)
    assert (node.n_started, node.views.mirror(1).report.error) == (9, "MemoryError")


async def test_a_one_shot_command_starts_no_copier(
    autojump_clock: MockClock, node: FakeNode, nursery: trio.Nursery
) -> None:
    with one_shot_command():
        nursery.start_soon(MirrorScheduler(node, node, "", "").run)
        assert await node.settle() == []
    assert await node.settle() == ["berlin"]
