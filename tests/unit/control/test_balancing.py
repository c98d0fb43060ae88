"""The owner balancers of all nodes, run against one control plane state in one-second rounds."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import msgspec
import pytest

from blockstore.codec.files.control_record import Transaction, encode_record
from blockstore.codec.messages import FaultTolerance
from blockstore.control.assignment import OwnerChange, move_transaction, plan_handover, plan_moves
from blockstore.control.balancing import (
    BUSY_HANDOVER_SECONDS,
    HANDOVERS_MAX,
    OWNERS_STABLE_SECONDS,
    Activity,
    OwnerBalancer,
)
from blockstore.control.health.observation import ClusterObservation, MachineInfo
from blockstore.control.health.safety import NodeReport
from blockstore.control.state.views import node_key
from blockstore.ids import DiskId, NodeId, VolumeId
from tests.unit.control.cluster_state import ControlStateHarness

STABLE = round(OWNERS_STABLE_SECONDS)
WHOLE = FaultTolerance(2, 2, 2, (), (), True, False)


class BalancedCluster(ControlStateHarness):
    """All nodes plan from the same state in each round, which is the worst case for overshooting."""

    def __init__(self, n_nodes: int, n_volumes: int, activity: Activity = Activity.IDLE) -> None:
        super().__init__(n_nodes)
        for number in range(n_volumes):
            self.create(f"v{number}")
        self.now = 0.0
        self.balancers = {node: OwnerBalancer(node) for node in self.nodes}
        self.activity = dict.fromkeys(self.views.volume_ids(), activity)
        self.reports: dict[int, NodeReport] = {}
        self.releases: dict[int, str] = {}
        self.moves: list[OwnerChange] = []
        self.run(1)

    def run(self, seconds: int) -> None:
        for _ in range(seconds):
            self.now += 1
            live, moves = frozenset(self.balancers), list[OwnerChange]()
            machines = {node: MachineInfo(self.releases.get(node, "1")) for node in live}
            reports = {node: self.reports.get(node) or self.report(node) for node in live}
            observed = ClusterObservation(live, reports, lambda _: 0.0, min(live), live, machines=machines)
            for balancer in self.balancers.values():
                if balancer.observe(self.views, live, self.now):
                    moves += balancer.plan(self.views, observed, self.activity.__getitem__, self.now)
            self.commit(*moves)
            self.moves += moves

    def report(self, node: int) -> NodeReport:
        owned = tuple(record.volume for record in self.views.volumes_of(NodeId(node)))
        return NodeReport(tolerances=((owned, WHOLE),))

    def commit(self, *moves: OwnerChange) -> None:
        self.apply(move_transaction(self.views, moves, self.requests.next()))

    def bounce(self, node: int) -> None:
        """Fail the node over and start it again."""
        del self.balancers[NodeId(node)]
        while moves := plan_moves(self.views, self.balancers, {NodeId(node)}):
            self.commit(*moves)
        self.run(2)
        self.start(node)
        self.balancers[NodeId(node)] = OwnerBalancer(NodeId(node))

    @property
    def spread(self) -> list[int]:
        return [len(self.views.volumes_of(node)) for node in sorted(self.nodes)]


@pytest.mark.parametrize(("n_nodes", "n_volumes"), [(3, 60), (3, 10), (3, 601), (2, 9), (12, 100)])
def test_returned_node_gets_its_share_with_no_extra_moves(n_nodes: int, n_volumes: int) -> None:
    cluster = BalancedCluster(n_nodes, n_volumes)
    cluster.bounce(2)
    cluster.run(STABLE)
    assert not cluster.moves
    cluster.run(1)
    assert 0 < len(cluster.moves) <= HANDOVERS_MAX
    cluster.run(60)
    assert max(cluster.spread) - min(cluster.spread) <= 1
    assert len(cluster.moves) == cluster.spread[1]


def test_joining_node_gets_its_share_although_no_node_is_far_above_the_mean() -> None:
    cluster = BalancedCluster(20, 200)
    cluster.join(21)
    cluster.balancers[NodeId(21)] = OwnerBalancer(NodeId(21))
    cluster.run(STABLE + 10)
    assert cluster.spread[-1] == len(cluster.moves) in (9, 10)


def test_few_volumes_never_move() -> None:
    cluster = BalancedCluster(3, 8)
    cluster.bounce(2)
    cluster.run(10 * STABLE)
    assert cluster.spread == [4, 0, 4]


def test_idle_volumes_move_instead_of_busy_ones() -> None:
    cluster = BalancedCluster(3, 60)
    busy = {VolumeId(volume) for volume in range(31, 61)}
    cluster.activity.update(dict.fromkeys(busy, Activity.BUSY))
    cluster.bounce(2)
    cluster.run(STABLE + 60)
    assert cluster.spread == [20, 20, 20]
    assert not busy & {move.volume for move in cluster.moves}


def test_busy_volumes_move_slowly_and_not_if_they_just_failed_over() -> None:
    cluster = BalancedCluster(3, 60, Activity.BUSY)
    failed_over = {record.volume for record in cluster.views.volumes_of(NodeId(2))}
    cluster.bounce(2)
    cluster.run(STABLE + round(BUSY_HANDOVER_SECONDS))
    assert Counter(move.old_owner for move in cluster.moves) == {1: 1, 3: 1}
    cluster.run(60)
    assert cluster.spread == [20, 20, 20]
    assert not failed_over & {move.volume for move in cluster.moves}


def test_busy_volumes_stay_while_others_are_still_being_taken_over() -> None:
    cluster = BalancedCluster(3, 60, Activity.BUSY)
    for record in cluster.views.volumes_of(NodeId(2)):
        cluster.activity[record.volume] = Activity.CHANGING
    cluster.bounce(2)
    cluster.run(STABLE + 10)
    assert not cluster.moves


def test_each_further_failure_doubles_the_wait() -> None:
    cluster = BalancedCluster(3, 60)
    for _ in range(3):
        cluster.bounce(2)
        cluster.run(5)
    cluster.run(4 * STABLE - 5)
    assert not cluster.moves
    cluster.run(5)
    assert cluster.spread == [20, 20, 20]


def test_pinned_volumes_stay_and_returned_ones_are_not_given_away_again() -> None:
    cluster = BalancedCluster(3, 60)
    pinned = {VolumeId(volume) for volume in range(41, 61)}
    cluster.activity.update(dict.fromkeys(pinned, Activity.PINNED))
    cluster.bounce(2)
    for _ in range(STABLE + 30):  # Owner affinity sends every volume back.
        n_before = len(cluster.moves)
        cluster.run(2)
        for move in cluster.moves[n_before:]:
            cluster.commit(OwnerChange(move.volume, move.new_owner, move.old_owner, move.epoch + 1))
    assert Counter(move.volume for move in cluster.moves) == dict.fromkeys(range(1, 41), 1)


def test_nothing_moves_until_an_upgrade_is_complete() -> None:
    cluster = BalancedCluster(3, 60)
    cluster.releases[2] = "2"
    cluster.bounce(2)
    cluster.run(3 * STABLE)
    assert not cluster.moves
    cluster.releases.clear()
    cluster.run(3)
    assert cluster.spread == [20, 20, 20]


def test_drained_node_receives_nothing_and_hands_over_first() -> None:
    cluster = BalancedCluster(4, 60)
    cluster.bounce(2)
    record = cluster.views.node(NodeId(4))
    assert record is not None
    draining = encode_record(msgspec.structs.replace(record, state="draining"))
    cluster.apply(Transaction(cluster.requests.next(), (), ((node_key(NodeId(4)), draining),)))
    cluster.run(2 * STABLE)
    assert not cluster.moves
    cluster.commit(*plan_handover(cluster.views, {NodeId(1)}, NodeId(4)))
    cluster.run(10)
    assert cluster.spread == [20, 20, 20, 0]


def test_receiver_that_is_behind_or_full_gets_no_more() -> None:
    cluster = BalancedCluster(3, 300)
    cluster.bounce(2)
    cluster.reports[2] = NodeReport(tolerances=())
    cluster.run(STABLE + 10)
    assert cluster.spread[1] == HANDOVERS_MAX
    cluster.reports[2] = replace(cluster.report(2), full=(DiskId(2),))
    cluster.run(10)
    assert cluster.spread[1] == HANDOVERS_MAX
