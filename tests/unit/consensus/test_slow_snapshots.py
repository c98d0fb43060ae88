"""A Raft member keeps working while a thread saves its snapshot."""

from __future__ import annotations

from collections.abc import Callable

import pytest
import trio
from trio.testing import MockClock

from blockstore.consensus import raft_driver, raft_log
from blockstore.errors import DiskFailed, NoSpace
from blockstore.ids import KiB, NodeId
from tests.support.simulator.disk import PowerLost, SimDisk
from tests.unit.consensus.test_raft_driver import RaftNodeGroup, eventually, group_of

ONE, TWO, THREE = NodeId(1), NodeId(2), NodeId(3)


@pytest.fixture(autouse=True)
def frequent_snapshots(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(raft_driver, "RAFT_SNAPSHOT_ENTRIES", 20)
    monkeypatch.setattr(raft_driver, "RAFT_TRAILING_ENTRIES", 5)
    monkeypatch.setattr(raft_log, "RAFT_SEGMENT_BYTES", 64 * KiB)  # 14 entries


class HeldThreads:
    """Holds back the work that is offloaded to a disk until `release` is called."""

    def __init__(self, disk: SimDisk) -> None:
        self.n_started = 0
        self.error: Exception | None = None
        self._released = trio.Event()
        disk.offload = self._offload

    def release(self) -> None:
        self._released.set()

    async def _offload(self, work: Callable[[], None]) -> None:
        self.n_started += 1
        await self._released.wait()
        error, self.error = self.error, None
        if error is not None:
            raise error
        try:
            work()
        except PowerLost:
            await trio.sleep_forever()


def numbered(n_commands: int) -> list[bytes]:
    return [b"%d" % n for n in range(n_commands)]


async def propose_all(group: RaftNodeGroup, commands: list[bytes]) -> None:
    for command in commands:
        await group.propose(command)


def read_snapshot_index(disk: SimDisk) -> int:
    return raft_log.read_snapshot(disk).index


async def test_leader_commits_and_keeps_its_lease_during_a_snapshot(autojump_clock: MockClock) -> None:
    async with group_of(3) as group:
        leader = await group.leader()
        held = HeldThreads(leader.disk)
        await propose_all(group, numbered(70))
        await trio.sleep(5)
        assert (held.n_started, read_snapshot_index(leader.disk), leader.led) == (1, 0, [True])
        assert leader.node.lease_until > trio.current_time()
        held.release()
        await eventually(lambda: read_snapshot_index(leader.disk) > 70)
        await eventually(lambda: not leader.disk.has(raft_log.segment_name(1)))


@pytest.mark.parametrize("error", [None, NoSpace("sim")])
async def test_power_failure_at_any_step_of_a_snapshot_loses_nothing(
    autojump_clock: MockClock, error: Exception | None
) -> None:
    for n_steps in range(12):
        async with group_of(1) as group:
            disk = group.disk(ONE)
            held = HeldThreads(disk)
            await propose_all(group, numbered(50))
            await trio.sleep(2)
            assert held.n_started == 1
            held.error = error
            if n_steps < 6:  # Otherwise both copies are complete.
                disk.cut_after(n_steps)
            held.release()
            await trio.sleep(max(0, n_steps - 6) * 0.000_3 + 1e-6)
            group.stop(ONE)
            member = await group.start(ONE)
            await group.leader()
            assert member.commands == numbered(50)


async def fall_behind(group: RaftNodeGroup) -> HeldThreads:
    """Return once the third member is saving the leader's snapshot."""
    group.stop(THREE)
    await propose_all(group, numbered(50))
    held = HeldThreads(group.disk(THREE))
    await group.start(THREE)
    await eventually(lambda: held.n_started == 1)
    return held


@pytest.mark.parametrize("error", [None, NoSpace("sim")])
async def test_fetched_snapshot_is_applied_and_acknowledged_only_once_saved(
    autojump_clock: MockClock, error: Exception | None
) -> None:
    async with group_of(3) as group:
        held = await fall_behind(group)
        leader, member = await group.leader(), group.members[THREE]
        n_sent = member.n_sent
        await trio.sleep(5)
        assert (member.commands, held.n_started) == ([], 1)
        assert member.n_sent > n_sent, "it responds to the leader"
        assert leader.node.match_index(THREE) < 20
        held.error = error
        held.release()
        await eventually(lambda: member.commands == numbered(50))
        assert read_snapshot_index(member.disk) > 50
        await eventually(lambda: leader.node.match_index(THREE) > 50)


async def test_power_failure_at_any_step_of_an_installation_loses_nothing(autojump_clock: MockClock) -> None:
    for n_steps in range(6):
        async with group_of(3) as group:
            held = await fall_behind(group)
            group.disk(THREE).cut_after(n_steps)
            held.release()
            await trio.sleep(1e-6)
            assert group.members[THREE].commands == []
            group.stop(THREE)
            member = await group.start(THREE)
            assert not member.node.is_doubtful
            await eventually(lambda member=member: member.commands == numbered(50))


async def test_snapshot_that_the_log_has_overtaken_is_not_installed(autojump_clock: MockClock) -> None:
    async with group_of(3) as group:
        HeldThreads(group.disk(TWO))  # It keeps its whole log.
        held = await fall_behind(group)
        group.stop(ONE)
        await propose_all(group, numbered(60)[50:])
        member = group.members[THREE]
        await eventually(lambda: member.commands == numbered(60))
        held.release()
        await trio.sleep(1)
        assert member.commands == numbered(60)
        group.stop(THREE)
        member = await group.start(THREE)
        await eventually(lambda: member.commands == numbered(60))


async def test_snapshot_is_not_installed_during_a_log_write(autojump_clock: MockClock) -> None:
    async with group_of(3) as group:
        HeldThreads(group.disk(TWO))
        held = await fall_behind(group)
        member = group.members[THREE]
        member.disk.stall(5)
        group.stop(ONE)
        await eventually(lambda: member.node.term > 1)  # Its vote is being written.
        held.release()
        await trio.sleep(0.1)
        assert member.commands == []
        await group.propose(b"last")
        await eventually(lambda: member.commands == [*numbered(50), b"last"])


async def test_failed_snapshot_stops_the_member(autojump_clock: MockClock) -> None:
    with pytest.RaisesGroup(DiskFailed, flatten_subgroups=True):
        async with group_of(1) as group:
            held = HeldThreads(group.disk(ONE))
            await propose_all(group, numbered(30))
            held.error = DiskFailed("sim", "EIO")
            held.release()
            await trio.sleep(1)
