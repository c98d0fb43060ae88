"""When the leader evicts and readmits nodes."""

from __future__ import annotations

import pytest

from blockstore.config import NODE_LEASE_SECONDS
from blockstore.control.assignment import FailoverPlanner
from blockstore.control.health.eviction import (
    CONFIRM_SECONDS,
    FORGET_SECONDS,
    PROBATION_SECONDS,
    EvictionPlanner,
    ProbeVerdict,
    eviction_transaction,
)
from blockstore.control.health.impairments import (
    HUNG_DISKS,
    HUNG_LOG,
    LARGE_PACKETS,
    NO_DISK,
    NO_LEASE,
    ProbeHistory,
    diagnose,
    evicted_disks,
    evicted_nodes,
)
from blockstore.control.health.safety import NodeReport
from blockstore.control.health.slow_disks import eligible_owners
from blockstore.control.liveness import LeaseGranter
from blockstore.control.transactions.decommission import remove_node
from blockstore.runtime.disk_latency import LatencySamples, stalled_seconds
from tests.unit.control.test_assignment import ControlStateHarness, with_journal


class Leader:
    def __init__(self, cluster):
        self.cluster, self.planner, self.now = cluster, EvictionPlanner(), 0.0
        self.live = frozenset(node.node for node in cluster.views.nodes())

    def observe(self, seconds, complaints, cause=HUNG_DISKS):
        """Let time pass while `complaints` maps nodes to their witnesses. Return the evicted nodes."""
        views = self.cluster.views
        reports = {
            witness: NodeReport(
                impaired=tuple((node, cause) for node in complaints if witness in complaints[node])
            )
            for witness in self.live
        }
        for _ in range(int(seconds) + 1):
            if changes := self.planner.plan(views, ProbeVerdict(views, self.live, reports), self.now, 1.0):
                self.cluster.apply(eviction_transaction(views, changes, self.cluster.requests.next()))
            self.now += 1
        return set(evicted_nodes(views))


@pytest.mark.parametrize(
    ("n_nodes", "complaints", "evicted"),
    [
        (3, {3: [1, 2]}, {3}),
        (3, {3: [1, 2], 1: [3], 2: [3]}, {3}),
        (3, {3: [1]}, set()),
        (3, {3: [1, 3]}, set()),
        (2, {2: [1]}, set()),
        (5, {5: [1, 2]}, set()),
        (5, {4: [1, 2, 3], 5: [1, 2, 3]}, {4, 5}),
        (3, {2: [1, 3], 3: [1, 2]}, set()),
        (4, {3: [1, 2], 4: [1, 2]}, set()),
    ],
)
def test_only_a_minority_that_most_peers_blame_is_evicted(n_nodes, complaints, evicted):
    assert Leader(ControlStateHarness(n_nodes)).observe(60, complaints) == evicted


def test_last_witness_cannot_evict_alone():
    leader = Leader(ControlStateHarness(3))
    leader.observe(CONFIRM_SECONDS, {3: [1, 2]})
    reports = {
        1: NodeReport(impaired=((2, HUNG_LOG), (3, HUNG_LOG))),
        3: NodeReport(impaired=((2, HUNG_LOG),)),
    }
    assert not ProbeVerdict(leader.cluster.views, leader.live, reports).impaired


def test_last_node_to_recover_from_a_general_outage_stays():
    leader = Leader(ControlStateHarness(3))
    leader.observe(60, {1: [2, 3], 2: [1, 3], 3: [1, 2]})
    assert not leader.observe(CONFIRM_SECONDS - 1, {3: [1, 2]})


def test_probation_doubles_across_leaders_until_it_is_forgotten():
    cluster = ControlStateHarness(3)
    for factor in (1, 2, 4):
        leader = Leader(cluster)
        assert leader.observe(CONFIRM_SECONDS, {3: [1, 2]}) == {3}
        assert leader.observe(factor * PROBATION_SECONDS - 1, {}) == {3}
        assert not leader.observe(0, {})
    leader.observe(FORGET_SECONDS, {})
    assert not cluster.views.evictions()


def test_node_stays_evicted_while_it_is_down_or_doubted():
    leader = Leader(ControlStateHarness(3))
    leader.observe(CONFIRM_SECONDS, {3: [1, 2]})
    assert leader.observe(60, {3: [1]}) == {3}
    leader.live -= {3}
    assert leader.observe(60, {}) == {3}


def test_long_probation_ends_when_another_node_must_be_evicted():
    leader = Leader(ControlStateHarness(3))
    for _ in range(4):
        leader.observe(100, {})
        leader.observe(CONFIRM_SECONDS, {3: [1, 2]})
    assert leader.observe(PROBATION_SECONDS - 1, {2: [1, 3]}) == {3}
    assert leader.observe(1, {2: [1, 3]}) == {2}


def test_disks_stop_counting_when_a_deeper_cause_appears():
    leader = Leader(ControlStateHarness(3))
    leader.observe(CONFIRM_SECONDS, {3: [1, 2]}, NO_LEASE)
    assert not evicted_disks(leader.cluster.views)
    leader.observe(1, {3: [1, 2]}, LARGE_PACKETS)
    assert evicted_disks(leader.cluster.views) == {3}


def test_record_of_a_removed_node_is_deleted():
    cluster = ControlStateHarness(4)
    leader = Leader(cluster)
    leader.observe(CONFIRM_SECONDS, {4: [1, 2, 3]})
    cluster.apply(remove_node(cluster.views, node=4, request=cluster.requests.next()))
    leader.observe(0, {4: [1, 2, 3]})
    assert not cluster.views.evictions()


def test_volumes_move_only_after_the_withheld_lease_has_expired():
    cluster, granter = ControlStateHarness(3), LeaseGranter()
    cluster.create("v", "replicated(3)")
    with_journal(cluster, "v", 3, (1, 2, 3))
    leader, failover = Leader(cluster), FailoverPlanner(granter)
    granter.on_elected(0.0)
    assert granter.grant(3, 10.0, 99.0)
    leader.observe(CONFIRM_SECONDS, {3: [1, 2]})

    def begin(now):
        heirs = eligible_owners(cluster.views, leader.live, ())
        return failover.begin(cluster.views, leader.live, cluster.requests.next(), now, heirs)

    assert begin(10.1) is None
    assert granter.grant(3, 10.2, 99.0) is None
    moves, transaction = begin(10.0 + NODE_LEASE_SECONDS)
    cluster.apply(transaction)
    failover.end(moves)
    assert begin(11.0) is None
    assert not cluster.views.volumes_of(3)
    assert granter.grant(3, 11.0, 99.0)


@pytest.mark.parametrize(
    ("data", "log", "leaseless", "cause"),
    [
        ([3], 3, 3, ""),
        ([9, 0], 0, 0, ""),
        ([9, 9], 9, 9, HUNG_DISKS),
        ([0], 9, 9, HUNG_LOG),
        ([], 0, 0, NO_DISK),
    ],
)
def test_diagnosis(data, log, leaseless, cause):
    assert diagnose(data, log, leaseless) == cause


def test_diagnosis_is_reported_only_when_repeated():
    history = ProbeHistory()
    history.record_failure(2, 0.0, 0.0, HUNG_LOG)
    assert not history.impaired
    history.record_failure(2, 0.5, 0.5, HUNG_LOG)
    assert (history.impaired, history.unreachable) == (((2, HUNG_LOG),), ())


def test_disk_that_is_idle_or_makes_progress_is_not_stalled():
    now = 100.0
    syncs, removals = LatencySamples(lambda: now), LatencySamples(lambda: now)
    assert stalled_seconds(syncs, removals) == 0
    removals.begin()
    now += 9
    assert stalled_seconds(syncs, removals) == 9
    syncs.end(syncs.begin(), int)
    now += 1
    assert stalled_seconds(syncs, removals) == 1
