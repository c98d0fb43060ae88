"""Owner selection and placement table updates."""

from __future__ import annotations

from collections import Counter

import pytest

from blockstore.control.assignment import MOVES_MAX, move_transaction, plan_handover, plan_moves
from blockstore.control.health.assessment import check_removal, why_not_stop
from blockstore.control.state.group_table import (
    choose_policy,
    is_same_policy,
    table_transaction,
    tables_due,
    topology_of,
)
from blockstore.control.transactions.decommission import change_node, change_zone
from blockstore.errors import InvalidRequest, TransactionConflict, Unavailable
from blockstore.ids import NodeId
from tests.unit.control.cluster_state import ControlStateHarness, build_owner_reports
from tests.unit.control.test_assignment import with_journal
from tests.unit.control.test_health import observed
from tests.unit.mentions import mentions


def node_ids(*numbers: int) -> frozenset[NodeId]:
    return frozenset(map(NodeId, numbers))


def leave(cluster: ControlStateHarness, number: int, state: str = "leaving") -> None:
    cluster.apply(
        change_node(cluster.views, node=NodeId(number), state=state, request=cluster.requests.next())
    )


def test_draining_node_gets_no_volumes() -> None:
    cluster = ControlStateHarness(3)
    leave(cluster, 2)
    for number in range(4):
        cluster.create(f"v{number}")
    assert Counter(volume.owner for volume in cluster.views.volumes()) == {1: 2, 3: 2}
    moves = plan_moves(cluster.views, node_ids(2, 3), expired=node_ids(1))
    assert {move.new_owner for move in moves} == {3}
    assert plan_moves(cluster.views, node_ids(2), expired=node_ids(1, 3)) == ()


def test_journal_locality_outranks_load() -> None:
    cluster = ControlStateHarness(4)
    for number in range(6):
        cluster.create(f"v{number}")
        with_journal(cluster, f"v{number}", 1 if number == 0 else 3, (1, 3))
    [move] = plan_moves(cluster.views, node_ids(2, 3, 4), expired=node_ids(1))
    assert move.new_owner == 3
    moves = plan_moves(cluster.views, node_ids(2, 4), expired=node_ids(1, 3))
    assert Counter(move.new_owner for move in moves) == {2: 3, 4: 3}


def test_existing_volumes_count_as_load() -> None:
    cluster = ControlStateHarness(4)
    for number, owner in enumerate((1, 1, 1, 1, 2, 2, 3)):
        cluster.create(f"v{number}")
        with_journal(cluster, f"v{number}", owner, ())
    moves = plan_moves(cluster.views, node_ids(2, 3, 4), expired=node_ids(1))
    assert Counter(move.new_owner for move in moves) == {4: 2, 3: 1, 2: 1}
    moves = plan_handover(cluster.views, node_ids(1, 2, 3, 4), NodeId(1))
    assert Counter(move.new_owner for move in moves) == {4: 2, 3: 1, 2: 1}


def test_moves_are_batched() -> None:
    cluster = ControlStateHarness(2)
    for number in range(MOVES_MAX + 3):
        cluster.create(f"v{number}")
        with_journal(cluster, f"v{number}", 1, (1, 2))
    sizes = []
    while moves := plan_moves(cluster.views, node_ids(2), expired=node_ids(1)):
        sizes.append(len(moves))
        cluster.apply(move_transaction(cluster.views, moves, cluster.requests.next()))
    assert sizes == [MOVES_MAX, 3]


def test_a_volume_that_changed_meanwhile_is_not_moved() -> None:
    cluster = ControlStateHarness(3)
    cluster.create("v")
    with_journal(cluster, "v", 1, (1, 2))
    moves = plan_moves(cluster.views, node_ids(2, 3), expired=node_ids(1))
    planned = move_transaction(cluster.views, moves, cluster.requests.next())
    with_journal(cluster, "v", 1, (1, 3))
    with pytest.raises(TransactionConflict):
        cluster.apply(planned)


def test_unowned_volume_is_assigned_immediately() -> None:
    cluster = ControlStateHarness(2)
    cluster.create("v")
    with_journal(cluster, "v", 0, ())
    [move] = plan_moves(cluster.views, node_ids(2), expired=())
    assert (move.old_owner, move.new_owner) == (0, 2)


def test_tables_follow_topology_where_possible() -> None:
    cluster = ControlStateHarness(3, zones=(("a",), ("b",), ("c",)))
    cluster.create("v", "replicated(3,domain=zone)")
    cluster.create("w", "replicated(2,domain=node)")
    both = tuple(record.text for record in cluster.views.policies())
    assert len(both) == 2
    assert tables_due(cluster.views) == ()

    def draw() -> tuple[str, ...]:
        due = tables_due(cluster.views)
        for text in due:
            cluster.apply(table_transaction(cluster.views, text, cluster.requests.next()))
            record = cluster.views.policy(text)
            assert record is not None
            taking = {disk.disk for disk in topology_of(cluster.views).disks if disk.takes_data}
            assert {disk for group in record.groups for disk in group} == taking
        return due

    cluster.join(4, zone=("d",))
    assert draw() == both
    assert draw() == ()
    leave(cluster, 1)
    assert draw() == both
    leave(cluster, 2)  # two zones are left that take data
    assert draw() == tuple(text for text in both if "zone" not in text)
    cluster.apply(change_zone(cluster.views, node=NodeId(4), zone=("e",), request=cluster.requests.next()))
    assert len(draw()) == 1


def test_policy_comparison_ignores_implicit_domain() -> None:
    for asked, has, is_same in (
        ("replicated(3)", "replicated(3)", True),
        ("replicated(3)", "replicated(3,domain=disk)", True),
        ("replicated(3,domain=disk)", "replicated(3)", False),
        ("replicated(2)", "replicated(3)", False),
        ("ec(4,2)", "ec(4,2,domain=zone)", True),
    ):
        assert is_same_policy(asked, has) == is_same, asked


def test_without_a_disk_that_takes_data_no_policy_is_possible() -> None:
    cluster = ControlStateHarness(2)
    leave(cluster, 2)
    with pytest.raises(InvalidRequest, match=r"\b1\b.*replicated\(1\)"):
        choose_policy(cluster.views, "replicated(2,domain=node)")
    with pytest.raises(InvalidRequest, match="cluster join"):
        choose_policy(ControlStateHarness().views, "")


def test_unknown_volume_state_blocks_removal_and_stop() -> None:
    """A volume whose owner is down is not reported until another node serves it."""
    cluster = ControlStateHarness(5)
    cluster.create("v", "replicated(3)")
    with_journal(cluster, "v", 4, (1, 2, 3))
    live = node_ids(1, 2, 3, 5)
    seen = observed(live, build_owner_reports(cluster, live))
    safety = seen.safety(cluster.views)
    with pytest.raises(Unavailable, match=r"node 4.*'v'"):
        check_removal(cluster.views, safety, NodeId(4))
    for node in (1, 5):
        assert why_not_stop(cluster.views, seen, safety, NodeId(node)) == mentions("'v'", "not known")
    cluster.join(6, started=False)
    check_removal(cluster.views, seen.safety(cluster.views), NodeId(6))  # it has nothing
