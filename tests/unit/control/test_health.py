from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

import pytest

from blockstore.codec.messages import RepairFacts
from blockstore.control.health.assessment import Health, assess_health, check_removal, why_not_stop
from blockstore.control.health.observation import ClusterObservation
from blockstore.control.health.safety import NodeReport
from blockstore.control.state.group_table import parity_of
from blockstore.control.transactions.decommission import DepartureChanges, change_node, departure_transaction
from blockstore.errors import LastCopy
from blockstore.ids import GiB, MiB, NodeId, VolumeId
from tests.unit.control.cluster_state import Chunks, ControlStateHarness, build_owner_reports
from tests.unit.control.summary import margins_of, state_of
from tests.unit.control.test_assignment import with_journal
from tests.unit.control.test_clones import cloning
from tests.unit.mentions import mentions, numbers_in


def assess_cluster(
    cluster: ControlStateHarness,
    *dead: int,
    reports: Mapping[int, NodeReport] | None = None,
    chunks: Mapping[str, Chunks] | None = None,
    leader: int = 1,
    voters: tuple[int, ...] = (1, 2, 3),
    wall: float = 0.0,
) -> Health:
    """Assess health as node 1. Owners report their chunks, and `reports` adds further reports."""
    live = cluster.nodes - {NodeId(number) for number in dead}
    suspect = {disk for facts in (reports or {}).values() for disk in facts.suspect}
    serving = build_owner_reports(cluster, live, chunks, suspect)
    for number, facts in (reports or {}).items():
        reported = serving[NodeId(number)]
        serving[NodeId(number)] = replace(
            facts,
            owned=reported.owned,
            tolerances=reported.tolerances,
            silent=reported.silent,
            members=reported.members,
        )
    return assess_health(cluster.views, observed(live, serving, leader, voters, wall), parity_of)


def observed(
    live: frozenset[NodeId],
    reports: Mapping[NodeId, NodeReport],
    leader: int = 1,
    voters: tuple[int, ...] = (1, 2, 3),
    wall: float = 0.0,
) -> ClusterObservation:
    return ClusterObservation(
        live, reports, lambda node: 5.0, NodeId(leader), frozenset(map(NodeId, voters)), wall
    )


def codes(health: Health) -> list[str]:
    return [fact.code for fact in health.facts]


def owned_by(cluster: ControlStateHarness, owner: int) -> None:
    with_journal(cluster, "v", owner, (1, 2, 3))


def test_healthy_cluster_reports_its_margins() -> None:
    cluster = ControlStateHarness(6)
    cluster.create("v", "ec(4,2)")
    owned_by(cluster, 1)
    health = assess_cluster(cluster)
    assert health.severity == 0
    assert health.facts == ()
    assert (state_of(health.sentence), margins_of(health.sentence)) == ("redundant", ("node", 2, 1))
    five = assess_cluster(cluster, voters=(1, 2, 3, 4, 5))
    assert margins_of(five.sentence) == ("node", 2, 1), "five nodes must be there to write"
    cluster = ControlStateHarness(6)
    cluster.create("v")
    owned_by(cluster, 1)
    healthy = assess_cluster(cluster, voters=(1, 2, 3, 4, 5))
    assert (state_of(healthy.sentence), margins_of(healthy.sentence)) == ("redundant", ("node", 2, 2))


def test_dead_node_reduces_margins() -> None:
    cluster = ControlStateHarness(6)
    cluster.create("v", "ec(4,2)")
    owned_by(cluster, 1)
    health = assess_cluster(cluster, 6)
    assert health.severity == 1
    assert codes(health) == ["node-down"]
    assert (state_of(health.sentence), margins_of(health.sentence)) == ("readable", ("node", 1, 0))
    assert health.sentence == mentions("node 6", "restart", without=("remove",))
    assert health.facts[0].doing == mentions("ec(4,2)", "6 nodes", 5, without=("10 min",))
    cluster.join(7)
    assert assess_cluster(cluster, 6).facts[0].doing == mentions("10 min")


def test_the_last_failure_before_loss_is_danger() -> None:
    cluster = ControlStateHarness(6)
    cluster.create("v", "ec(4,2)")
    owned_by(cluster, 1)
    health = assess_cluster(cluster, 5, 6)
    assert health.severity == 2
    assert (state_of(health.sentence), margins_of(health.sentence)) == ("readable", ("node", 0, 0))
    assert health.sentence == mentions("nodes 5 and 6", "restart")


def test_unreadable_data_leads_the_summary() -> None:
    cluster = ControlStateHarness(6)
    cluster.create("v", "ec(4,2)")
    owned_by(cluster, 1)
    health = assess_cluster(cluster, 4, 5, 6)
    assert health.severity == 2
    assert (state_of(health.sentence), health.sentence) == ("unreadable", mentions("nodes 4, 5 and 6"))


def test_journals_count_even_where_the_policy_would_survive() -> None:
    cluster = ControlStateHarness(6)
    cluster.create("v", "ec(2,4)")
    owned_by(cluster, 4)
    assert assess_cluster(cluster, 1, 2, voters=(4, 5, 6), leader=4).severity == 2


def test_several_fragments_on_one_node_fail_together() -> None:
    cluster = ControlStateHarness(2, n_disks=2)
    cluster.create("v", "replicated(2,domain=disk)")
    with_journal(cluster, "v", 1, (1, 3))
    health = assess_cluster(cluster, voters=(1,))
    assert health.severity == 0
    assert margins_of(health.sentence) == ("node", 0, 0)


def test_a_store_of_one_node_counts_disks() -> None:
    cluster = ControlStateHarness(1, n_disks=3)
    cluster.create("v", "replicated(3)")
    owned_by(cluster, 1)
    sentence = assess_cluster(cluster, voters=(1,)).sentence
    assert (state_of(sentence), margins_of(sentence)) == ("redundant", ("disk", 2, 1))


def test_a_suspect_disk_counts_as_missing() -> None:
    cluster = ControlStateHarness(3)
    cluster.create("v")
    owned_by(cluster, 1)
    disk = cluster.views.disks_of(NodeId(3))[0].disk
    health = assess_cluster(cluster, reports={3: NodeReport(suspect=(disk,))})
    assert (health.severity, codes(health)) == (1, ["disk-suspect"])


def test_known_corruption_is_unhealthy() -> None:
    cluster = ControlStateHarness(3)
    cluster.create("v")
    owned_by(cluster, 1)
    disks = [cluster.views.disks_of(NodeId(number))[0].disk for number in (1, 2, 3)]
    rotten = {3: NodeReport(damaged=((disks[2], 4),))}
    health = assess_cluster(cluster, reports=rotten, chunks={"v": (((1, 2, 0), 2), ((1, 2, 3), 2))})
    assert (health.severity, codes(health)) == (1, ["fragments-damaged"])
    assert numbers_in(health.facts[0].what) == [disks[2], 4]
    assert (health.sentence, margins_of(health.sentence)) == (mentions("health checks"), ("node", 1, 1))
    health = assess_cluster(cluster, reports=rotten, chunks={"v": (((0, 2, 0), 2), ((1, 2, 3), 2))})
    assert health.severity == 2
    assert (state_of(health.sentence), margins_of(health.sentence)) == ("readable", ("node", 0, 0))


def test_corruption_of_only_copy_is_data_loss() -> None:
    cluster = ControlStateHarness(1)
    cluster.create("v", "replicated(1)")
    with_journal(cluster, "v", 1, (1,))
    disk = cluster.views.disks_of(NodeId(1))[0].disk
    rotten = {1: NodeReport(damaged=((disk, 1),))}
    health = assess_cluster(cluster, reports=rotten, chunks={"v": (((0,), 0), ((1,), 0))}, voters=(1,))
    assert health.severity == 2
    assert codes(health) == ["fragments-damaged", "kept-once", "data-lost"]
    assert (state_of(health.sentence), health.sentence) == ("lost", mentions("bucket 'v'"))


def test_degraded_chunks_are_unhealthy_with_all_nodes_up() -> None:
    cluster = ControlStateHarness(3)
    cluster.create("v")
    owned_by(cluster, 1)
    reported = {1: NodeReport(under_protected=((VolumeId(1), 4, 1),))}
    health = assess_cluster(cluster, reports=reported, chunks={"v": (((1, 0, 3), 2),)})
    assert (health.severity, codes(health)) == (1, ["under-protected"])
    assert margins_of(health.sentence) == ("node", 1, 1)
    assert "4 chunks" in health.facts[0].what


def test_missing_and_starting_owners_are_reported() -> None:
    cluster = ControlStateHarness(3)
    cluster.create("v")
    owned_by(cluster, 3)
    assert "no-owner" in codes(assess_cluster(cluster, 3))
    reports = build_owner_reports(cluster, cluster.nodes)
    reports[NodeId(3)] = replace(reports[NodeId(3)], tolerances=())
    starting = assess_health(cluster.views, observed(cluster.nodes, reports), parity_of)
    assert (starting.severity, codes(starting)) == (1, ["owner-starting"])
    assert (state_of(starting.sentence), starting.sentence) == ("unknown", mentions("bucket 'v'"))


def test_missing_leader_is_danger() -> None:
    health = assess_cluster(ControlStateHarness(3), leader=0)
    assert (health.severity, codes(health)) == (2, ["no-leader"])


def test_a_bare_majority_of_voters_and_a_full_disk_are_warnings() -> None:
    cluster = ControlStateHarness(4)
    used = ((cluster.views.disks_of(NodeId(2))[0].disk, GiB * 9 // 10),)
    health = assess_cluster(cluster, 3, reports={2: NodeReport(used_bytes=used)})
    assert codes(health) == ["node-down", "no-voter-to-spare", "disk-nearly-full"]
    assert (state_of(health.sentence), health.sentence) == ("empty", mentions("node 3", "down", "restart"))
    full = NodeReport(used_bytes=used, full=(used[0][0],))
    assert codes(assess_cluster(cluster, reports={2: full})) == ["disk-full"]


def test_a_new_cluster_whose_first_node_alone_votes_is_not_healthy_yet() -> None:
    """Were that node to die, the others could not elect a leader."""
    health = assess_cluster(ControlStateHarness(3), voters=(1,))
    assert (health.severity, codes(health)) == (1, ["no-voter-to-spare"])
    assert assess_cluster(ControlStateHarness(2), voters=(1,)).facts == ()
    assert assess_cluster(ControlStateHarness(3), voters=()).facts == (), (
        "a node that has just joined knows of none"
    )
    assert assess_cluster(ControlStateHarness(5)).facts == ()


def test_single_copy_is_informational() -> None:
    cluster = ControlStateHarness(1)
    cluster.create("v")
    with_journal(cluster, "v", 1, (1,))
    health = assess_cluster(cluster, voters=(1,))
    assert (health.severity, codes(health)) == (0, ["kept-once"])
    assert (state_of(health.sentence), margins_of(health.sentence)) == ("readable", ("disk", 0, 0))


def test_repair_restores_full_redundancy() -> None:
    cluster = ControlStateHarness(6)
    cluster.create("v")
    owned_by(cluster, 1)
    lost = cluster.views.disks_of(NodeId(6))
    cluster.apply(departure_transaction(cluster.views, DepartureChanges(lost=lost), cluster.requests.next()))
    repairing = NodeReport(
        owned=(VolumeId(1),),
        under_protected=((VolumeId(1), 7, 1),),
        repairs=(RepairFacts(VolumeId(1), 7, 600 * MiB, 0, 2 * MiB),),
    )
    health = assess_cluster(cluster, 6, reports={1: repairing}, chunks={"v": (((1, 2, 6), 2),)})
    assert codes(health) == ["node-down", "under-protected"]
    assert health.facts[1].doing == mentions("7 fragments", "600 MiB", "2 MiB/s")
    assert health.sentence == mentions("5 min")
    healthy = assess_cluster(cluster, 6, chunks={"v": (((1, 2, 3), 2),)})
    assert (state_of(healthy.sentence), healthy.sentence) == ("redundant", mentions("node 6", "down"))
    assert healthy.facts[0].advice == mentions("blockstore node remove 6")


def test_stale_owner_report_is_discounted() -> None:
    cluster = ControlStateHarness(6)
    cluster.create("v")
    owned_by(cluster, 1)
    reports = build_owner_reports(cluster, cluster.nodes - {NodeId(6)}, {"v": (((1, 5, 6), 2),)}, set())
    reports[NodeId(1)] = replace(reports[NodeId(1)], under_protected=((VolumeId(1), 7, 1),))
    for dead, left in (((6,), 1), ((5, 6), 0)):
        live = cluster.nodes - {NodeId(number) for number in dead}
        facts = assess_health(cluster.views, observed(live, reports), parity_of).facts
        [fact] = [fact for fact in facts if fact.code == "under-protected"]
        assert fact.meaning == mentions(left or "no")
        assert fact.severity == ("danger" if left == 0 else "warning")


def test_report_of_deleted_volume_is_tolerated() -> None:
    """It was deleted a moment ago, and its owner has not heard."""
    cluster = ControlStateHarness(3)
    reported = {1: NodeReport(under_protected=((VolumeId(9), 7, 1),))}
    assert codes(assess_cluster(cluster, reports=reported)) == ["under-protected"]


def test_stuck_repair_suggests_adding_a_node() -> None:
    cluster = ControlStateHarness(3)
    cluster.create("v")
    owned_by(cluster, 1)
    stuck = NodeReport(
        owned=(VolumeId(1),),
        under_protected=((VolumeId(1), 7, 1),),
        repairs=(RepairFacts(VolumeId(1), 7, 600 * MiB, 7, 0),),
    )
    [fact] = assess_cluster(cluster, reports={1: stuck}, chunks={"v": (((1, 2, 0), 2),)}).facts
    assert numbers_in(fact.doing) == [7, 600]
    assert "cluster join" in fact.advice


def test_draining_node_reports_remaining_fragments() -> None:
    cluster = ControlStateHarness(4)
    cluster.create("v")
    owned_by(cluster, 1)
    [disk] = cluster.views.disks_of(NodeId(4))
    cluster.apply(
        change_node(cluster.views, node=NodeId(4), state="retiring", request=cluster.requests.next())
    )
    leaving = NodeReport(
        owned=(VolumeId(1),), repairs=(RepairFacts(VolumeId(1), 9, MiB, 0, MiB, ((disk.disk, 9),)),)
    )
    health = assess_cluster(cluster, reports={1: leaving, 4: NodeReport(used_bytes=((disk.disk, MiB),))})
    assert (health.severity, codes(health)) == (0, ["node-leaving"])
    assert "removed" in health.facts[0].what
    assert numbers_in(health.facts[0].doing) == [9]


def test_old_chunks_are_judged_by_their_fragments() -> None:
    """Clones keep chunks as they are, so a policy that promises more does not reach them."""
    cluster = ControlStateHarness(3)
    cluster.create("v", "replicated(3)")
    owned_by(cluster, 1)
    health = assess_cluster(cluster, chunks={"v": (((2,), 0), ((1, 2, 3), 2))})
    assert (state_of(health.sentence), margins_of(health.sentence)) == ("readable", ("node", 0, 0))
    assert (health.severity, codes(health)) == (1, ["not-as-policy"])


def test_nodes_that_joined_and_never_ran_endanger_nothing() -> None:
    cluster = ControlStateHarness(3)
    cluster.create("v", "replicated(3)")
    owned_by(cluster, 1)
    cluster.join(4, started=False)
    cluster.join(5, started=False)
    health = assess_cluster(cluster, 4, 5, chunks={"v": (((1, 2, 3), 2),)})
    assert health.severity == 1
    assert [fact.what for fact in health.facts] == [mentions("never")] * 2
    assert (state_of(health.sentence), margins_of(health.sentence)) == ("redundant", ("node", 2, 1))
    assert health.sentence == mentions("nodes 4 and 5", "never", "start", "remove")


def test_readable_data_may_be_unwritable() -> None:
    cluster = ControlStateHarness(6)
    cluster.create("v", "ec(4,2)")
    owned_by(cluster, 3)
    health = assess_cluster(cluster, 5, 6, voters=(1, 2, 3, 4, 5))
    assert "too-few-to-write" in codes(health)
    [fact] = (fact for fact in health.facts if fact.code == "too-few-to-write")
    assert (fact.subject, numbers_in(fact.what)) == ("ec(4,2)", [4, 2, 5, 4])


def test_stale_owner_report_reduces_margins() -> None:
    cluster = ControlStateHarness(5)
    cluster.create("v", "replicated(3)")
    owned_by(cluster, 1)
    reported = build_owner_reports(cluster, cluster.nodes, {"v": (((1, 2, 3), 2),)})
    live = cluster.nodes - {NodeId(3)}
    assert margins_of(assess_health(cluster.views, observed(live, reported), parity_of).sentence) == (
        "node",
        1,
        0,
    )
    once = build_owner_reports(cluster, cluster.nodes, {"v": (((3,), 0),)})
    assert state_of(assess_health(cluster.views, observed(live, once), parity_of).sentence) == "unreadable"
    cluster.join(6)  # The report covers five disks, but there are now six.
    unknown = assess_health(cluster.views, observed(cluster.nodes, reported), parity_of).sentence
    assert state_of(unknown) == "unknown"


def test_only_unneeded_nodes_may_stop_or_be_removed() -> None:
    cluster = ControlStateHarness(5)
    cluster.create("v", "replicated(3)")
    owned_by(cluster, 1)
    chunks = {"v": (((2,), 0), ((3, 4, 5), 2))}

    def why(node: int, *dead: int) -> str:
        live = cluster.nodes - set(map(NodeId, dead))
        seen = observed(live, build_owner_reports(cluster, live, chunks), voters=(1, 2, 3))
        return why_not_stop(cluster.views, seen, seen.safety(cluster.views), NodeId(node))

    assert why(2) == mentions("bucket 'v'", "unreadable")
    assert [why(node) for node in (1, 3, 4, 5)] == [""] * 4
    assert why(5, 3, 4) == mentions("bucket 'v'", "unreadable")
    assert (why(1, 3), numbers_in(why(1, 3))) == (mentions("voters"), [1, 3, 2])

    live = cluster.nodes - {NodeId(2), NodeId(3), NodeId(4), NodeId(5)}
    safety = observed(live, build_owner_reports(cluster, live, chunks)).safety(cluster.views)
    with pytest.raises(LastCopy, match=r"node 2 would.*'v'"):
        check_removal(cluster.views, safety, NodeId(2))
    check_removal(cluster.views, safety, NodeId(3))  # nodes 4 and 5 may come back


def may_stop(
    cluster: ControlStateHarness, node: int, live: frozenset[NodeId], reports: Mapping[NodeId, NodeReport]
) -> str:
    seen = observed(live, reports, voters=(1, 2, 3))
    return why_not_stop(cluster.views, seen, seen.safety(cluster.views), NodeId(node))


def test_stale_report_blocks_stopping_possible_last_copy() -> None:
    cluster = ControlStateHarness(5)
    cluster.create("v", "replicated(2)")
    owned_by(cluster, 1)
    twice: dict[str, Chunks] = {"v": (((4, 5), 1), ((1, 2, 3), 2))}
    before = build_owner_reports(cluster, cluster.nodes, twice)
    live = cluster.nodes - {NodeId(4)}
    assert "not known" in may_stop(cluster, 5, live, before)
    heard = build_owner_reports(cluster, live, twice)
    assert may_stop(cluster, 5, live, heard) == mentions("bucket 'v'", "unreadable")
    assert may_stop(cluster, 2, live, heard) == ""


def test_unavailable_volume_blocks_stopping() -> None:
    """Only its journal, which is offline, records where its data is."""
    cluster = ControlStateHarness(6)
    cluster.create("v", "replicated(3)")
    with_journal(cluster, "v", 4, (4, 5, 6))
    live = cluster.nodes - {NodeId(4), NodeId(5), NodeId(6)}
    assert may_stop(cluster, 1, live, build_owner_reports(cluster, live)) == mentions("'v'", "unavailable")
    assert may_stop(cluster, 1, cluster.nodes, build_owner_reports(cluster, cluster.nodes)) == ""


def test_only_certainly_down_node_may_always_stop() -> None:
    cluster = ControlStateHarness(5)
    cluster.create("v", "replicated(3)")
    owned_by(cluster, 1)
    three = cluster.nodes - {NodeId(4), NodeId(5)}
    assert may_stop(cluster, 5, three, build_owner_reports(cluster, three)) == ""
    assert "another node" in may_stop(cluster, 5, three, build_owner_reports(cluster, cluster.nodes)), (
        "others hear it"
    )
    alone = frozenset({NodeId(4)})
    assert "another node" in may_stop(cluster, 5, alone, build_owner_reports(cluster, alone)), (
        "this one is cut off"
    )


def test_unavailable_volume_blocks_removal() -> None:
    """The rest of it may be on the dead node alone: only its journal is known, and that has other copies."""
    cluster = ControlStateHarness(5)
    cluster.create("v", "replicated(2)")
    with_journal(cluster, "v", 3, (2, 3))
    live = cluster.nodes - {NodeId(2), NodeId(3), NodeId(4)}
    safety = observed(live, build_owner_reports(cluster, live)).safety(cluster.views)
    with pytest.raises(LastCopy, match=r"'v'.*unavailable"):
        check_removal(cluster.views, safety, NodeId(4))


def test_data_on_suspect_disk_is_not_lost() -> None:
    cluster = ControlStateHarness(1)
    cluster.create("v", "replicated(1)")
    with_journal(cluster, "v", 1, (1,))
    [disk] = cluster.views.disks_of(NodeId(1))
    health = assess_cluster(cluster, reports={1: NodeReport(suspect=(disk.disk,))}, voters=(1,))
    assert health.severity == 2
    assert "data-lost" not in codes(health)
    assert (state_of(health.sentence), health.sentence) == ("unreadable", mentions("disk 1"))


def test_clone_is_no_safer_than_its_parent() -> None:
    cluster = ControlStateHarness(3)
    cluster.create("v", "replicated(3)")
    owned_by(cluster, 1)
    cluster.apply(cloning(cluster, "v", "kid"))
    clone = cluster.views.volume_by_name("kid")
    assert clone is not None
    reported = build_owner_reports(cluster, cluster.nodes, {"v": (((1, 0, 0), 2),), "kid": (((1, 2, 3), 2),)})
    tolerance = observed(cluster.nodes, reported).safety(cluster.views).tolerance_of([clone.volume])
    assert tolerance is not None
    assert tolerance.nodes == 0


def test_empty_volume_does_not_block_stopping() -> None:
    """Its owner is gone, and there is nothing in it to lose."""
    cluster = ControlStateHarness(5)
    cluster.create("v", "replicated(3)")
    with_journal(cluster, "v", 5, ())
    live = cluster.nodes - {NodeId(5)}
    reported = build_owner_reports(cluster, live)
    assert [may_stop(cluster, node, live, reported) for node in (1, 2, 3, 4)] == [""] * 4
    safety = observed(live, reported).safety(cluster.views)
    check_removal(cluster.views, safety, NodeId(5))
    assert not safety.is_unfinished()


def test_report_from_before_a_node_returned_is_unknown() -> None:
    cluster = ControlStateHarness(5)
    cluster.create("v", "replicated(2)")
    owned_by(cluster, 1)
    for chunks, is_known in ((((4,), 0), ((1, 2, 3), 2)), False), ((((3, 4), 1), ((1, 2, 3), 2)), True):
        reported = build_owner_reports(cluster, cluster.nodes - {NodeId(4)}, {"v": chunks})
        reason = may_stop(cluster, 5, cluster.nodes, reported)
        assert ("not known" in reason) != is_known, chunks


def test_holder_of_an_unreadable_chunk_may_not_stop_while_others_can_return() -> None:
    """Node 5 may be running already: it sends no heartbeats until its start is committed."""
    cluster = ControlStateHarness(6)
    cluster.create("v", "ec(2,1)")
    owned_by(cluster, 1)
    live = cluster.nodes - {NodeId(5), NodeId(6)}

    def refusals(disks: tuple[int, ...]) -> dict[NodeId, str]:
        reported = build_owner_reports(cluster, live, {"v": ((disks, 1), ((1, 2, 3), 2))})
        return {node: why for node in live if (why := may_stop(cluster, node, live, reported))}

    assert refusals((4, 5, 6)) == refusals((4, 5, 0)) == {4: mentions("bucket 'v'", "unreadable")}
    assert refusals((4, 0, 0)) == {}  # No returning node can make this chunk readable.


def test_half_of_voters_cannot_declare_a_node_down() -> None:
    """The other half may be up, and hear each other."""
    cluster = ControlStateHarness(5)
    live = frozenset(map(NodeId, (1, 2, 5)))
    reported = build_owner_reports(cluster, live)
    for voters, is_sure in (((1, 2, 3, 4), False), ((1, 2, 3), True), ((1, 3, 4), False)):
        seen = observed(live, reported, voters=voters)
        reason = why_not_stop(cluster.views, seen, seen.safety(cluster.views), NodeId(3))
        assert (reason == "") == is_sure, voters


def test_the_voters_that_would_be_left_are_counted() -> None:
    cluster = ControlStateHarness(6)
    for dead, reason in (((4, 5), mentions("2 of 5", 3)), ((5,), ""), ((6,), "")):
        live = cluster.nodes - set(map(NodeId, dead))
        seen = observed(live, build_owner_reports(cluster, live), voters=(1, 2, 3, 4, 5))
        assert why_not_stop(cluster.views, seen, seen.safety(cluster.views), NodeId(2)) == reason


def test_lost_node_is_danger_without_redundancy() -> None:
    cluster = ControlStateHarness(5)
    cluster.create("v", "replicated(3)")
    owned_by(cluster, 1)
    lost = cluster.views.disks_of(NodeId(5))
    cluster.apply(departure_transaction(cluster.views, DepartureChanges(lost=lost), cluster.requests.next()))
    for disks, severity in (((1, 2, 5), "warning"), ((1, 5, 0), "danger")):
        health = assess_cluster(cluster, 5, chunks={"v": ((disks, 2),)})
        assert [fact.severity for fact in health.facts if fact.code == "node-down"] == [severity]
