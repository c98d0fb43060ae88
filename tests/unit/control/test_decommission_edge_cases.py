"""Edge cases of lost, draining and removed nodes."""

from __future__ import annotations

import pytest

from blockstore import config
from blockstore.control.state.group_table import build_table
from blockstore.control.state.views import Views
from blockstore.control.transactions.decommission import (
    change_node,
    change_zone,
    next_departure,
    remove_node,
    replace_disk,
)
from blockstore.errors import InvalidRequest, NotFound, TransactionConflict
from blockstore.ids import DiskId, GiB, NodeId
from tests.unit.control.cluster_state import ControlStateHarness
from tests.unit.control.test_decommission import settle, silent, states

AFTER, URGENT = config.LOST_AFTER_SECONDS, config.LOST_AFTER_SECONDS_URGENT


def change(cluster: ControlStateHarness, node: int, *node_states: str) -> None:
    for state in node_states:
        cluster.apply(
            change_node(cluster.views, node=NodeId(node), state=state, request=cluster.requests.next())
        )


@pytest.mark.parametrize(
    ("seconds", "urgent", "is_lost"),
    [(AFTER, False, False), (AFTER + 1, False, True), (URGENT, True, False), (URGENT + 1, True, True)],
)
def test_offline_node_is_lost_after_timeout(seconds: float, urgent: bool, is_lost: bool) -> None:
    cluster = ControlStateHarness(4, n_disks=2)
    settle(cluster, urgent=urgent, node3=seconds)
    here = ["active"] * 2
    assert states(cluster) == [*here, *here, *(["lost"] * 2 if is_lost else here), *here]


@pytest.mark.parametrize(
    ("n_nodes", "n_silent", "are_lost"),
    [
        (2, 1, True),
        (3, 1, True),
        (7, 2, False),
        (8, 2, True),
        (8, 3, False),
        (12, 3, True),
    ],
)
def test_at_most_a_quarter_of_nodes_is_lost(n_nodes: int, n_silent: int, are_lost: bool) -> None:
    cluster = ControlStateHarness(n_nodes)
    settle(cluster, **{f"node{number}": AFTER + 1 for number in range(1, n_silent + 1)})
    assert states(cluster).count("lost") == (n_silent if are_lost else 0)


@pytest.mark.parametrize(
    ("node_states", "state"),
    [
        ((), "active"),
        (("leaving",), "leaving"),
        (("leaving", "paused"), "paused"),
        (("retiring",), "leaving"),
    ],
)
def test_returning_disk_takes_its_node_state(node_states: tuple[str, ...], state: str) -> None:
    cluster = ControlStateHarness(4)
    change(cluster, 3, *node_states)
    settle(cluster, node3=AFTER + 1)
    assert states(cluster)[2] == "lost"
    assert (
        next_departure(cluster.views, silent(node3=config.NODE_LEASE_SECONDS + 1), {}, urgent=False) is None
    )
    settle(cluster, {DiskId(3): 5}, node3=config.NODE_LEASE_SECONDS)
    assert states(cluster) == ["active", "active", state, "active"]


@pytest.mark.parametrize("state", ["active", "leaving", "paused"])
def test_an_empty_node_stays_unless_it_is_to_be_removed(state: str) -> None:
    cluster = ControlStateHarness(3)
    if state != "active":
        change(cluster, 2, "leaving", *(["paused"] if state == "paused" else []))
    settle(cluster, {DiskId(number): 0 for number in (1, 2, 3)})
    assert cluster.nodes == {1, 2, 3}


def test_a_node_is_empty_when_all_of_its_disks_are() -> None:
    cluster = ControlStateHarness(3, n_disks=2)
    change(cluster, 2, "retiring")
    for used in ({3: 0, 4: 7}, {3: 7, 4: 0}, {3: 0}, {1: 0, 2: 0}):
        settle(cluster, {DiskId(disk): n for disk, n in used.items()})
        assert cluster.nodes == {1, 2, 3}
    settle(cluster, {DiskId(3): 0, DiskId(4): 0, DiskId(1): 9})
    assert cluster.nodes == {1, 3}
    assert [disk.node for disk in cluster.views.disks()] == [1, 1, 3, 3]


def test_one_node_is_always_left() -> None:
    cluster = ControlStateHarness(3)
    change(cluster, 1, "leaving")
    change(cluster, 2, "retiring")
    with pytest.raises(InvalidRequest, match=r"Node 3\b.*only node"):
        change(cluster, 3, "leaving")
    for number in (1, 2):
        cluster.apply(remove_node(cluster.views, node=NodeId(number), request=cluster.requests.next()))
        assert remove_node(cluster.views, node=NodeId(number), request=cluster.requests.next()) is None
    with pytest.raises(InvalidRequest, match="only node in the cluster"):
        remove_node(cluster.views, node=NodeId(3), request=cluster.requests.next())


def test_a_disk_is_replaced_once() -> None:
    """Concurrent replacements must not both assign an ID."""
    cluster = ControlStateHarness(2, n_disks=2)
    both = [
        replace_disk(cluster.views, disk=DiskId(2), capacity=GiB, request=cluster.requests.next())[0]
        for _ in range(2)
    ]
    cluster.apply(both[0])
    with pytest.raises(TransactionConflict):
        cluster.apply(both[1])
    assert [(disk.disk, disk.node) for disk in cluster.views.disks()] == [(1, 1), (3, 2), (4, 2), (5, 1)]
    with pytest.raises(NotFound, match="disk 2"):
        replace_disk(cluster.views, disk=DiskId(2), capacity=GiB, request=cluster.requests.next())


def zone_of(views: Views, number: int) -> tuple[str, ...]:
    node = views.node(NodeId(number))
    assert node is not None
    return node.zone


def test_zone_can_be_changed_and_cleared() -> None:
    cluster = ControlStateHarness(2)

    def put(*zone: str, node: int = 2) -> bool:
        moved = change_zone(cluster.views, node=NodeId(node), zone=zone, request=cluster.requests.next())
        if moved is not None:
            cluster.apply(moved)
        return moved is not None

    assert put("b", "r7")
    assert not put("b", "r7")
    assert (zone_of(cluster.views, 1), zone_of(cluster.views, 2)) == ((), ("b", "r7"))
    assert put()
    assert zone_of(cluster.views, 2) == ()
    with pytest.raises(InvalidRequest, match=r"\b3 names"):
        put("a", "b", "c", "d")
    with pytest.raises(NotFound, match="node 9"):
        put("a", node=9)


@pytest.mark.parametrize("node_states", [("leaving",), ("retiring",), ("leaving", "paused")])
def test_draining_node_is_excluded_from_placement(node_states: tuple[str, ...]) -> None:
    cluster = ControlStateHarness(4)
    [disk] = cluster.views.disks_of(NodeId(4))
    cluster.create("before")
    policy = cluster.views.policies()[0].text
    assert disk.disk in {member for group in build_table(cluster.views, policy).groups for member in group}
    change(cluster, 4, *node_states)
    assert disk.disk not in {
        member for group in build_table(cluster.views, policy).groups for member in group
    }
