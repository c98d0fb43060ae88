"""The durability report: target, model and current margins."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping

from blockstore.codec.messages import Durability, Protection
from blockstore.control.health.durability import assess_durability
from blockstore.control.health.observation import ClusterObservation
from blockstore.control.health.safety import NodeReport
from blockstore.ids import DiskId, GiB, NodeId
from blockstore.placement.assumptions import DEFAULT_ASSUMPTIONS, Assumptions
from tests.unit.control.cluster_state import Chunks, ControlStateHarness, build_owner_reports
from tests.unit.control.test_assignment import with_journal
from tests.unit.mentions import mentions


def durability_report(
    cluster: ControlStateHarness,
    *dead: int,
    reports: Mapping[int, NodeReport] | None = None,
    assumptions: Assumptions = DEFAULT_ASSUMPTIONS,
) -> Durability:
    live = cluster.nodes - {NodeId(number) for number in dead}
    facts = {NodeId(node): protection for node, protection in (reports or {}).items()}
    return assess_durability(
        cluster.views, ClusterObservation(live, facts, lambda node: 5.0, NodeId(1), frozenset()), assumptions
    )


def margins(protection: Protection) -> tuple[int, int, int]:
    return protection.disks, protection.nodes, protection.zones


def test_report_has_rows_for_policies_and_targets() -> None:
    cluster = ControlStateHarness(7)
    cluster.create("plain", "ec(4,2)")
    cluster.create("photos", target=9)
    cluster.create("disk", "replicated(3)", kind="block")
    result = durability_report(cluster)
    assert [(row.policy, row.volume, row.kind, row.target) for row in result.protections] == [
        ("ec(4,2)", "", "", 0), ("ec(4,2)", "photos", "bucket", 9), ("replicated(3)", "", "", 0),
    ]  # fmt: skip
    coded = result.protections[1]
    assert coded.markov_nines >= 9
    assert coded.aligned_nines > coded.markov_nines > coded.markov_any_nines > 0
    assert dict(result.assumed)["disk_failures_a_year"] == 0.02
    slower = durability_report(cluster, assumptions=Assumptions(repair_bytes_per_second=1e3))
    assert slower.protections[1].markov_nines < 9


def test_without_volumes_there_is_nothing_to_protect() -> None:
    assert durability_report(ControlStateHarness(3)).protections == ()


def test_margins_account_for_down_nodes() -> None:
    cluster = ControlStateHarness(7)
    cluster.create("photos", "ec(4,2)")
    [intact], [degraded], [last], [lost] = (
        durability_report(cluster, *dead).protections for dead in ((), (1,), (1, 2), (1, 2, 3))
    )
    # All nodes are in one zone.
    assert (margins(intact), intact.largest_event) == ((2, 2, 0), "any 2 nodes")
    assert (margins(degraded), degraded.largest_event) == ((1, 1, 0), "any 1 node")
    assert (margins(last), last.largest_event) == ((0, 0, 0), "none")
    assert (margins(lost), lost.largest_event) == ((-1, -1, -1), mentions("none", "unreadable"))


def test_a_zone_of_several_nodes_is_the_largest_event_that_is_survived() -> None:
    cluster = ControlStateHarness(6, zones=(("a",), ("a",), ("b",), ("b",), ("c",), ("c",)))
    cluster.create("photos", "ec(4,2)")
    [protection] = durability_report(cluster).protections
    assert (margins(protection), protection.largest_event) == ((2, 2, 1), "any 1 zone")


def test_single_node_tolerates_only_disk_failures() -> None:
    cluster = ControlStateHarness(1, n_disks=3)
    cluster.create("photos")
    result = durability_report(cluster)
    assert (margins(result.protections[0]), result.protections[0].largest_event) == ((2, 0, 0), "any 2 disks")
    assert not result.can_heal


def test_each_volume_is_as_safe_as_its_own_fragments() -> None:
    cluster = ControlStateHarness(3)
    cluster.create("photos", target=4)
    cluster.create("other", cluster.views.volumes()[0].policy)
    assert cluster.views.volumes()[0].policy == "replicated(2)"

    def survived(chunks: Mapping[str, Chunks]) -> list[int]:
        reported = build_owner_reports(cluster, cluster.nodes, chunks)
        return [protection.nodes for protection in durability_report(cluster, reports=reported).protections]

    assert survived({}) == [1, 1]
    assert survived({"other": (((1, 0), 1),)}) == [0, 1]
    assert survived({"photos": (((1, 0), 1), ((2, 3), 1))}) == [0, 0]
    assert survived({"photos": (((0, 0), 1),)}) == [-1, -1]


def test_healing_depends_on_live_nodes_and_usage() -> None:
    cluster = ControlStateHarness(4)
    cluster.create("photos", "replicated(3)")
    reported = {node: NodeReport(used_bytes=((DiskId(node), GiB // 2),)) for node in range(1, 5)}
    assert durability_report(cluster, reports=reported).can_heal
    assert not durability_report(cluster, 4, reports=reported).can_heal


def test_unreported_volume_has_unknown_margins() -> None:
    cluster = ControlStateHarness(4)
    for number, name in enumerate(("photos", "other"), 1):
        cluster.create(name, "replicated(3)")
        with_journal(cluster, name, number, (1, 2, 3))
    cluster.create("alone", "replicated(2)")
    with_journal(cluster, "alone", 2, (2, 3))
    live = cluster.nodes
    reported = build_owner_reports(cluster, live)
    reported[NodeId(1)] = dataclasses.replace(reported[NodeId(1)], tolerances=())
    two, three = durability_report(cluster, reports=reported).protections
    assert (two.policy, margins(two), two.largest_event) == ("replicated(2)", (1, 1, 0), "any 1 node")
    assert (margins(three), three.largest_event) == ((0, 0, 0), mentions("unknown"))


def test_a_zone_is_named_when_any_of_them_has_several_nodes() -> None:
    for zones, event in (
        ((("a",), ("b",), ("c",), ("c",)), "any 1 zone"),
        ((("a",), ("b",), ("c",), ("d",)), "any 1 node"),
    ):
        cluster = ControlStateHarness(4, zones=zones)
        cluster.create("photos", "replicated(2,domain=zone)")
        [protection] = durability_report(cluster).protections
        assert (margins(protection), protection.largest_event) == ((1, 1, 1), event)
