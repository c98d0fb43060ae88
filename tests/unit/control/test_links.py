"""Detection of partial network partitions."""

from __future__ import annotations

from dataclasses import replace

import pytest

from blockstore.codec.messages import FaultTolerance
from blockstore.control.health.assessment import Health, assess_health, why_not_stop
from blockstore.control.health.links import (
    DOUBT_SECONDS,
    REPORT_AFTER_SECONDS,
    Connectivity,
    LinkWatch,
    majority_survives,
    why_needed,
)
from blockstore.control.health.observation import ClusterObservation
from blockstore.control.health.safety import NodeReport, members_digest
from blockstore.control.liveness import FIRST_HEARING_SECONDS
from blockstore.control.state.group_table import parity_of
from blockstore.ids import NodeId, VolumeId
from tests.unit.control.cluster_state import ControlStateHarness, build_owner_reports
from tests.unit.control.summary import margins_of, state_of
from tests.unit.control.test_assignment import with_journal
from tests.unit.control.test_health import observed
from tests.unit.mentions import mentions

THREE, FIVE = frozenset(map(NodeId, (1, 2, 3))), frozenset(map(NodeId, (1, 2, 3, 4, 5)))
CUT = frozenset({(NodeId(2), NodeId(3))})


def observe_links(
    me: int, heard: set[int], silent: dict[int, tuple[int, ...]], digest: int = 7
) -> Connectivity:
    """Return the links as one of three nodes sees them.

    `silent` lists the peers that each node cannot hear.
    """
    reported = {
        NodeId(node): NodeReport(tolerances=(), silent=tuple(map(NodeId, whom)), members=7)
        for node, whom in silent.items()
    }
    return Connectivity(NodeId(me), THREE, frozenset(map(NodeId, heard)), reported, lambda: digest)


def test_node_heard_by_peers_is_up_with_link_cut() -> None:
    for links in (
        observe_links(1, {1, 2, 3}, {2: (3,), 3: (2,)}),
        observe_links(1, {1, 2, 3}, {2: (3,), 3: ()}),  # for one direction
        observe_links(2, {1, 2}, {1: (), 3: (2,)}),  # Node 3's report is stale.
    ):
        assert (links.up, links.cut) == (THREE, CUT)
    assert observe_links(2, {1, 2}, {1: ()}).unheard == {3}
    intact = observe_links(1, {1, 2, 3}, {2: (), 3: ()})
    assert (intact.up, intact.cut, intact.unheard) == (THREE, set(), set())


def test_stale_reports_do_not_mark_a_node_up() -> None:
    for links in (
        observe_links(1, {1, 2}, {2: (3,)}),
        observe_links(1, {1, 2}, {2: (3,), 3: ()}),  # A dead node's report is ignored.
        observe_links(1, {1, 2}, {2: ()}, digest=8),  # it may not know node 3 yet
        observe_links(1, {1}, {2: (), 3: ()}),
    ):
        assert NodeId(3) not in links.up
        assert not links.cut


def test_brief_cut_is_not_reported() -> None:
    assert REPORT_AFTER_SECONDS >= FIRST_HEARING_SECONDS
    watch, links = LinkWatch(), observe_links(2, {1, 2}, {1: ()})
    watch.update(links, 10.0, 1_010.0)
    assert watch.is_in_doubt(NodeId(2), links.cut, 10.0)
    assert not watch.is_in_doubt(NodeId(2), links.cut, 10.0 + DOUBT_SECONDS)
    assert not watch.is_in_doubt(NodeId(1), links.cut, 10.0), "node 1 is not affected"
    assert watch.lasting(links.cut, 10.0) == {}
    watch.update(links, 10.0 + REPORT_AFTER_SECONDS, 1_013.0)
    assert watch.lasting(links.cut, 10.0 + REPORT_AFTER_SECONDS) == {(2, 3): 1_010.0}
    assert watch.lasting(frozenset(), 10.0 + REPORT_AFTER_SECONDS) == {}
    watch.update(observe_links(2, {1, 2, 3}, {1: (), 3: ()}), 14.0, 1_014.0)
    watch.update(links, 15.0, 1_015.0)
    assert watch.lasting(links.cut, 16.0) == {}, "the link recovered in between"


def test_bridging_node_is_needed() -> None:
    assert why_needed(NodeId(1), THREE, THREE, CUT) == mentions("nodes 2 and 3", "quorum")
    for node in (2, 3):
        assert why_needed(NodeId(node), THREE, THREE, CUT) == ""
    assert [why_needed(node, FIVE, FIVE, CUT) for node in sorted(FIVE)] == [""] * 5
    four = frozenset(map(NodeId, (1, 2, 3, 4)))
    assert why_needed(NodeId(1), THREE, four, CUT), "node 4 reaches both, and does not vote"
    lonely = frozenset({(NodeId(2), NodeId(4)), (NodeId(3), NodeId(4))})
    assert why_needed(NodeId(1), THREE, four, lonely) == mentions("node 4", "isolated")


@pytest.mark.parametrize(
    ("voters", "up", "cut", "expected"),
    [(THREE, THREE, (), 1), (THREE, THREE, CUT, 0), (FIVE, FIVE, CUT, 2), (THREE, {1}, (), -1)],
)
def test_how_many_voters_may_stop(
    voters: frozenset[NodeId], up: set[NodeId], cut: frozenset[tuple[NodeId, NodeId]], expected: int
) -> None:
    assert majority_survives(voters, frozenset(up), cut) == expected


# --- status


def three_node_cluster(
    *, since: dict[tuple[int, int], float], owner: int = 1
) -> tuple[ControlStateHarness, ClusterObservation]:
    """Return a cluster whose bucket belongs to `owner`, as the leader, node 1, sees it."""
    cluster = ControlStateHarness(3)
    cluster.create("v")
    with_journal(cluster, "v", owner, (1, 2, 3))
    cut = {(NodeId(first), NodeId(second)): when for (first, second), when in since.items()}
    observation = observed(cluster.nodes, build_owner_reports(cluster, cluster.nodes))
    return cluster, replace(observation, cut=frozenset(cut), cut_since=cut)


def health_of(cluster: ControlStateHarness, observation: ClusterObservation) -> Health:
    return assess_health(cluster.views, observation, parity_of)


def test_a_cut_link_is_a_warning_and_the_first_sentence_names_it() -> None:
    health = health_of(*three_node_cluster(since={(2, 3): 5.0}))
    assert health.severity == 1
    assert (state_of(health.sentence), margins_of(health.sentence)) == ("redundant", ("node", 2, 0))
    assert health.sentence == mentions("nodes 2 and 3", "network")


def test_bridging_node_may_not_stop() -> None:
    cluster, observation = three_node_cluster(since={(2, 3): 5.0})
    safety = observation.safety(cluster.views)
    may = [not why_not_stop(cluster.views, observation, safety, node) for node in sorted(cluster.nodes)]
    assert may == [False, True, True]


def test_copies_unreachable_from_owner_count_unless_damaged() -> None:
    """Node 2 owns the bucket and does not hear node 3, which has a third copy."""
    cluster, observation = three_node_cluster(since={(2, 3): 5.0}, owner=2)
    alone, all_three = FaultTolerance(1, 1, 1, is_whole=False), FaultTolerance(2, 2, 2)
    report = NodeReport(
        tolerances=(((VolumeId(1),), alone),),
        silent=(NodeId(3),),
        unheard=(NodeId(3),),
        tolerances_with_unheard=(((VolumeId(1),), all_three),),
        members=members_digest(cluster.views),
    )
    reported = {**observation.reports, NodeId(2): report}
    assert replace(observation, reports=reported).safety(cluster.views).overall_tolerance() == all_three
    damaged = reported | {NodeId(3): replace(reported[NodeId(3)], damaged=((3, 1),))}
    assert replace(observation, reports=damaged).safety(cluster.views).overall_tolerance() == alone
    dead = replace(observation, reports=reported, live=frozenset(map(NodeId, (1, 2))))
    assert dead.safety(cluster.views).overall_tolerance() == alone
    needing = FaultTolerance(1, 1, 1, needed=(NodeId(1),), is_whole=False)
    owner = replace(report, tolerances=(((VolumeId(1),), needing),))
    safety = replace(observation, reports=reported | {NodeId(2): owner}).safety(cluster.views)
    assert safety.volumes_needing(NodeId(1)) == (1,), "its owner could not read it without node 1"
