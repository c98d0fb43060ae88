"""Recorded disk capacities follow the space that other programs use."""

from __future__ import annotations

import pytest
import trio
from trio.testing import MockClock

from blockstore.codec.files.control_record import DiskRecord, Transaction, encode_record
from blockstore.control import announcer
from blockstore.control.capacities import CAPACITY_MIN, DiskSpace, update_capacities
from blockstore.control.service import ControlPlane
from blockstore.control.state.views import disk_key
from blockstore.ids import DiskId, GiB, MiB, NodeId
from tests.unit.control.cluster_state import ControlStateHarness
from tests.unit.control.sim_cluster import sim_cluster

LOOK_SECONDS = 1.0


def capacity_of(control: ControlPlane, disk: DiskId) -> int:
    record = control.views.disk(disk)
    assert record is not None
    return record.capacity


@pytest.fixture(autouse=True)
def _looking_often(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the interval, because simulating a minute takes seconds."""
    monkeypatch.setattr(announcer, "CAPACITY_CHECK_SECONDS", LOOK_SECONDS)


async def wait_for_capacity_check() -> None:
    """Wait until every node has checked its disks and the results have propagated."""
    await trio.sleep(LOOK_SECONDS + 1.5)


async def test_capacity_recovers_after_starting_full(
    autojump_clock: MockClock,
) -> None:
    async with sim_cluster(3) as cluster:
        machine, other = cluster.machines[2], cluster.other_than(2)
        (disk,) = (entry.disk for entry in other.views.disks_of(NodeId(2)))
        cluster.kill(2)
        machine.capacities = {disk: 0}
        await cluster.start(2)
        await machine.running.started()
        assert capacity_of(other, disk) == CAPACITY_MIN
        machine.capacities = {disk: 2 * GiB}
        await cluster.until(lambda: capacity_of(other, disk) == 2 * GiB, 3 * LOOK_SECONDS)
        machine.capacities = {disk: GiB}
        await cluster.until(lambda: capacity_of(other, disk) == GiB, 3 * LOOK_SECONDS)


async def test_small_changes_cause_no_commit(autojump_clock: MockClock) -> None:
    async with sim_cluster(3) as cluster:
        control = cluster.machines[1].running
        disks = {number: control.views.disks_of(NodeId(number))[0].disk for number in (1, 2, 3)}
        await wait_for_capacity_check()
        revision = control.revision
        for step in (1, 2, 3):
            for number, disk in disks.items():
                cluster.machines[number].capacities = {disk: GiB - step * 17 * MiB}  # 5% would be 51 MiB.
            await wait_for_capacity_check()
        assert control.revision == revision


@pytest.mark.parametrize(
    ("recorded", "now", "expected"),
    [
        (100 * GiB, 104 * GiB, None),
        (100 * GiB, 94 * GiB, 94 * GiB),
        (100 * MiB, 110 * MiB, None),  # some log files, on a disk that others keep full
        (100 * MiB, 120 * MiB, 120 * MiB),
        (0, 0, CAPACITY_MIN),  # An earlier release reported 0, which excluded the disk from all groups.
    ],
)
def test_capacity_is_reported_above_thresholds(recorded: int, now: int, expected: int | None) -> None:
    cluster = ControlStateHarness(1)
    record = DiskRecord(DiskId(1), NodeId(1), recorded, "leaving")
    cluster.apply(Transaction(cluster.requests.next(), (), ((disk_key(DiskId(1)), encode_record(record)),)))
    news = update_capacities(
        cluster.views,
        node=NodeId(1),
        capacities={DiskId(1): DiskSpace(0, now)},
        request=cluster.requests.next(),
    )
    if expected is None:
        assert news is None
    else:
        cluster.apply(news)
        assert cluster.views.disk(DiskId(1)) == DiskRecord(DiskId(1), NodeId(1), expected, "leaving")


def report(cluster: ControlStateHarness, node: int, space: DiskSpace) -> list[int]:
    """Report the space of a node's only disk, and return the capacities of all disks."""
    if update := update_capacities(
        cluster.views, node=NodeId(node), capacities={DiskId(node): space}, request=cluster.requests.next()
    ):
        cluster.apply(update)
    return [disk.capacity for disk in cluster.views.disks()]


def test_nodes_on_one_file_system_count_it_once() -> None:
    cluster = ControlStateHarness(4)
    report(cluster, 4, DiskSpace(0, 60 * GiB, "other"))
    assert report(cluster, 1, DiskSpace(10 * GiB, 60 * GiB, "shared"))[0] == 70 * GiB
    assert report(cluster, 2, DiskSpace(0, 60 * GiB, "shared"))[:2] == [40 * GiB, 30 * GiB]
    assert report(cluster, 3, DiskSpace(0, 60 * GiB, "shared")) == [30 * GiB, 20 * GiB, 20 * GiB, 60 * GiB]
    revision = cluster.views.revision
    report(cluster, 1, DiskSpace(10 * GiB, 60 * GiB, "shared"))
    assert cluster.views.revision == revision
