"""The rules that decide which moves even out the disks."""

from __future__ import annotations

from dataclasses import replace

from blockstore.control.state.disk_loads import build_disk_loads
from blockstore.ids import DiskId, GiB, MiB, NodeId
from blockstore.placement.balance import (
    LOCAL_REPLICA_UTILIZATION_MAX,
    SPREAD_MAX,
    DiskLoad,
    evens_out,
    is_uneven,
    keeps_spread,
    local_replica_disks,
    pool_file_systems,
)
from blockstore.placement.topology import TopologyDisk
from tests.unit.control.cluster_state import ControlStateHarness


def make_disk(disk: int, node: int = 0, machine: str = "", zone: str = "", gib: float = 100) -> TopologyDisk:
    return TopologyDisk(DiskId(disk), NodeId(node or disk), (zone,), round(gib * GiB), machine=machine)


def load(disk: int, used_gib: float, gib: float = 100) -> DiskLoad:
    return DiskLoad(make_disk(disk, gib=gib), round(used_gib * GiB))


def by_disk(*loads: DiskLoad) -> dict[DiskId, DiskLoad]:
    return {entry.disk_info.disk: entry for entry in loads}


def test_small_differences_are_tolerated() -> None:
    assert not is_uneven([load(1, 50), load(2, 50 + 99 * SPREAD_MAX)])
    assert is_uneven([load(1, 50), load(2, 50 + 101 * SPREAD_MAX)])
    assert not is_uneven([load(1, 50), load(2, 150, gib=300)])
    assert not is_uneven([])


def test_move_that_would_only_swap_the_difference_is_refused() -> None:
    assert evens_out(load(1, 60), load(2, 50), 5 * GiB)
    assert not evens_out(load(1, 60), load(2, 50), 10 * GiB)


def test_target_needs_space() -> None:
    assert not evens_out(load(1, 90), replace(load(2, 10), is_full=True), MiB)
    assert not evens_out(load(1, 99), load(2, 0, gib=0.08), 20 * MiB), "its reserve takes the rest"
    assert evens_out(load(1, 99), load(2, 0, gib=0.1), 20 * MiB)


def test_move_never_narrows_the_spread() -> None:
    source, others = make_disk(1, machine="a", zone="x"), [make_disk(2, machine="b", zone="y")]
    assert keeps_spread(source, make_disk(3, machine="c", zone="z"), others)
    assert keeps_spread(source, make_disk(3, node=1, machine="a", zone="x"), others)
    assert not keeps_spread(source, make_disk(3, machine="c", zone="y"), others)
    assert not keeps_spread(make_disk(1, machine="a"), make_disk(3, machine="b"), [make_disk(2, machine="b")])
    assert not keeps_spread(
        make_disk(1, machine="a"), make_disk(3, node=2, machine="a"), [make_disk(2, machine="a")]
    )


def test_odd_fragment_may_change_its_machine() -> None:
    others = [make_disk(2, machine="a"), make_disk(3, machine="b")]
    assert keeps_spread(make_disk(1, machine="a"), make_disk(4, machine="b"), others)


def test_disks_of_one_file_system_are_equally_full() -> None:
    loads = by_disk(load(1, 80, gib=90), load(2, 0, gib=10), load(3, 10), load(4, 20))
    pooled = pool_file_systems(loads, dict(zip(loads, ("a", "a", "", ""), strict=True)))
    assert [entry.utilization for entry in pooled.values()] == [0.8, 0.8, 0.1, 0.2]


def test_full_disks_take_part_but_silent_and_failing_ones_do_not() -> None:
    views = ControlStateHarness(4).views
    full, empty, failing, _silent = (disk.disk for disk in views.disks())
    loads = build_disk_loads(views, {full: 9, empty: 0, failing: 5}, {full}, {failing})
    assert {disk: entry.is_full for disk, entry in loads.items()} == {full: True, empty: False}


def test_owner_keeps_local_copies_below_threshold() -> None:
    threshold = 100 * LOCAL_REPLICA_UTILIZATION_MAX
    loads = by_disk(load(1, threshold), load(2, threshold + 1), load(3, 0))
    assert local_replica_disks((DiskId(1), DiskId(2)), loads) == {1}
