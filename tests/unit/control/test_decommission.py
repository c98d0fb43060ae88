"""Declaring nodes lost, draining them and removing them."""

from __future__ import annotations

from collections.abc import Callable, Mapping

import pytest

from blockstore import config
from blockstore.control.transactions.decommission import (
    change_node,
    departure_transaction,
    next_departure,
    remove_node,
    replace_disk,
)
from blockstore.errors import InvalidRequest, NotFound, TransactionConflict
from blockstore.ids import DiskId, GiB, NodeId
from tests.unit.control.cluster_state import ControlStateHarness


def silent(**seconds: float) -> Callable[[NodeId], float]:
    return lambda node: seconds.get(f"node{node}", 0.0)


def settle(
    cluster: ControlStateHarness,
    used: Mapping[DiskId, int] | None = None,
    urgent: bool = False,
    **seconds: float,
) -> None:
    """Apply all due departures, as the leader does."""
    while departure := next_departure(cluster.views, silent(**seconds), used or {}, urgent=urgent):
        if departure.lost or departure.returned:
            cluster.apply(departure_transaction(cluster.views, departure, cluster.requests.next()))
        for node in departure.retired:
            cluster.apply(remove_node(cluster.views, node=node.node, request=cluster.requests.next()))


def states(cluster: ControlStateHarness) -> list[str]:
    return [disk.state for disk in cluster.views.disks()]


def test_reboot_marks_no_disk_lost() -> None:
    cluster = ControlStateHarness(4)
    settle(cluster, node2=config.LOST_AFTER_SECONDS - 1)
    assert states(cluster) == ["active"] * 4


def test_offline_node_is_lost_and_then_restored() -> None:
    cluster = ControlStateHarness(4)
    settle(cluster, node2=config.LOST_AFTER_SECONDS + 1)
    assert states(cluster) == ["active", "lost", "active", "active"]
    settle(cluster, node2=0.1)
    assert states(cluster) == ["active"] * 4


def test_urgent_timeout_applies_without_redundancy() -> None:
    cluster = ControlStateHarness(4)
    settle(cluster, node2=config.LOST_AFTER_SECONDS_URGENT + 1, urgent=True)
    assert states(cluster)[1] == "lost"


def test_mass_outage_marks_no_disk_lost() -> None:
    cluster = ControlStateHarness(4)
    settle(cluster, node2=10_000.0, node3=10_000.0)
    assert states(cluster) == ["active"] * 4


def test_drain_can_be_canceled() -> None:
    cluster = ControlStateHarness(3)
    for state, disks in (("leaving", "leaving"), ("active", "active")):
        cluster.apply(
            change_node(cluster.views, node=NodeId(2), state=state, request=cluster.requests.next())
        )
        assert states(cluster) == ["active", disks, "active"]
    assert change_node(cluster.views, node=NodeId(2), state="active", request=cluster.requests.next()) is None


def test_only_a_draining_node_can_be_paused() -> None:
    cluster = ControlStateHarness(3)

    def change(state: str) -> None:
        request = cluster.requests.next()
        cluster.apply(change_node(cluster.views, node=NodeId(2), state=state, request=request))

    with pytest.raises(InvalidRequest, match=r"Node 2\b.*pause"):
        change("paused")
    for state, disks in (("leaving", "leaving"), ("paused", "paused"), ("retiring", "leaving")):
        change(state)
        assert states(cluster) == ["active", disks, "active"]


def test_the_last_node_that_takes_data_cannot_leave() -> None:
    with pytest.raises(InvalidRequest, match="only node"):
        change_node(
            ControlStateHarness(1).views,
            node=NodeId(1),
            state="leaving",
            request=ControlStateHarness(1).requests.next(),
        )
    with pytest.raises(NotFound, match="node 9"):
        change_node(
            ControlStateHarness(1).views,
            node=NodeId(9),
            state="leaving",
            request=ControlStateHarness(1).requests.next(),
        )


def test_a_node_that_retires_is_removed_when_it_is_empty_and_not_before() -> None:
    cluster = ControlStateHarness(3)
    cluster.apply(
        change_node(cluster.views, node=NodeId(2), state="retiring", request=cluster.requests.next())
    )
    settle(cluster, {DiskId(2): 5})
    settle(cluster, {})  # Its disk has not reported yet.
    settle(cluster, {DiskId(2): 0}, node2=100.0)  # The node is offline.
    assert cluster.nodes == {1, 2, 3}
    settle(cluster, {DiskId(2): 0})
    assert cluster.nodes == {1, 3}
    assert [disk.disk for disk in cluster.views.disks()] == [1, 3]


def test_replaced_disk_gets_a_new_id() -> None:
    cluster = ControlStateHarness(2)
    transaction, new = replace_disk(
        cluster.views, disk=DiskId(2), capacity=7 * GiB, request=cluster.requests.next()
    )
    cluster.apply(transaction)
    assert new == 3
    assert cluster.views.disk(DiskId(2)) is None
    result = cluster.views.disk(new)
    assert result is not None
    assert (result.node, result.capacity, result.state) == (2, 7 * GiB, "active")


def test_unstarted_nodes_do_not_count_as_mass_outage() -> None:
    cluster = ControlStateHarness(4)
    cluster.join(5, started=False)
    settle(cluster, node2=config.LOST_AFTER_SECONDS + 1, node5=config.LOST_AFTER_SECONDS + 1)
    assert states(cluster) == ["active", "lost", "active", "active", "lost"]


def test_concurrent_node_removals_conflict() -> None:
    """Together they may hold the only copies of some data."""
    cluster = ControlStateHarness(4)
    first, second = (
        remove_node(cluster.views, node=NodeId(node), request=cluster.requests.next()) for node in (3, 4)
    )
    cluster.apply(first)
    with pytest.raises(TransactionConflict):
        cluster.apply(second)
