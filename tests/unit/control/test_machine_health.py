"""Health checks, the summary and stop decisions in clusters with several nodes on a machine."""

from __future__ import annotations

from dataclasses import replace

import pytest

from blockstore.codec.messages import MachineMargins
from blockstore.codec.prometheus import encode_metrics
from blockstore.control.health import muting
from blockstore.control.health.assessment import CODES
from blockstore.control.health.machine_metrics import machine_metrics
from blockstore.control.health.safety import classify_disks, members_digest
from blockstore.control.health.write_outage import WriteRequirements
from blockstore.ids import DiskId, NodeId
from blockstore.placement.fault_tolerance import fault_tolerance_of
from tests.unit.control.cluster_state import Chunks, ControlStateHarness, build_owner_reports
from tests.unit.control.machine_scenario import cluster_on, name_machines, verdicts
from tests.unit.control.summary import margins_of
from tests.unit.control.test_assignment import with_journal
from tests.unit.control.test_health import assess_cluster, codes, observed
from tests.unit.mentions import mentions

VOTERS = (1, 3, 5)
SPREAD: dict[str, Chunks] = {"v": (((1, 3, 5), 2), ((2, 4, 6), 2))}


def with_volume(layout: str = "aabbcc", policy: str = "replicated(3,domain=node)") -> ControlStateHarness:
    cluster = cluster_on(layout)
    cluster.create("v", policy)
    with_journal(cluster, "v", 1, VOTERS)
    return cluster


def test_summary_counts_machines() -> None:
    health = assess_cluster(with_volume(), chunks=SPREAD, voters=VOTERS)
    assert (health.facts, health.machine_margins) == ((), MachineMargins(2, 1))
    assert margins_of(health.sentence) == ("machine", 2, 1)


@pytest.mark.parametrize("down", [(), (6,)])
@pytest.mark.parametrize("layout", ["abcdef", "aaaaaa"])
def test_one_machine_or_one_node_per_machine_changes_nothing(layout: str, down: tuple[int, ...]) -> None:
    named, unnamed = (assess_cluster(with_volume(names), *down) for names in (layout, "------"))
    assert replace(named, machine_margins=None) == replace(unnamed, machine_margins=None)


@pytest.mark.parametrize(("margins", "loss", "outage"), [(MachineMargins(2, 1), 2, 1), (None, "nan", "nan")])
def test_metrics_give_the_machine_and_the_margins(
    margins: MachineMargins | None, loss: object, outage: object
) -> None:
    text = encode_metrics(machine_metrics(with_volume().views, NodeId(3), margins)).decode()
    assert {line for line in text.splitlines() if not line.startswith("#")} == {
        'blockstore_machine_info{machine="b"} 1',
        "blockstore_machines 3",
        f"blockstore_health_machines_without_loss {loss}",
        f"blockstore_health_machines_without_outage {outage}",
    }


def test_dead_machine_is_one_finding() -> None:
    health = assess_cluster(with_volume("aabbCC"), 4, 5, 6, chunks=SPREAD, voters=VOTERS)
    down = [(fact.code, fact.subject) for fact in health.facts if fact.code.endswith("-down")]
    assert down == [("machine-down", "C"), ("node-down", "4")]
    assert "machine C and node 4 are down" in health.sentence


@pytest.mark.parametrize(("disks", "may_remove"), [((1, 3, 5), True), ((0, 0, 5), False)])
def test_machine_with_the_last_copy_must_not_be_removed(disks, may_remove):
    health = assess_cluster(with_volume(), 5, 6, chunks={"v": ((disks, 2),)}, voters=VOTERS)
    [advice] = [fact.advice for fact in health.facts if fact.code == "machine-down"]
    assert ("node remove" in advice, "--replace" in advice) == (may_remove, may_remove)


@pytest.mark.parametrize(
    ("mutes", "is_muted"),
    [
        ([("machine-down", "c")], True),
        ([("machine-down", "b")], False),
        ([("node-down", "")], True),
        ([("node-down", "5")], False),
        ([("node-down", "5"), ("node-down", "6")], True),
    ],
)
def test_dead_machine_is_muted_by_name_or_through_all_its_nodes(
    mutes: list[tuple[str, str]], is_muted: bool
) -> None:
    cluster = with_volume()
    for code, subject in mutes:
        record = muting.new_mute(code, subject, "admin", 0.0, 60.0)
        cluster.apply(muting.mute(cluster.views, record, 0.0, CODES, (), cluster.requests.next()))
    finding = assess_cluster(cluster, 5, 6, chunks=SPREAD, voters=VOTERS).facts[0]
    assert (finding.code, bool(finding.muted_until)) == ("machine-down", is_muted)


@pytest.mark.parametrize(
    ("layout", "policy", "suggestion"),
    [
        ("aaabbc", "replicated(3,domain=node)", "replicated(3,domain=machine)"),
        ("aaabbb", "replicated(2,domain=disk)", "replicated(2,domain=machine)"),
        ("aaabbc", "ec(4,2,domain=node)", "replicated(3,domain=machine)"),
        ("aaabbb", "replicated(3,domain=node)", ""),
    ],
)
def test_volume_that_depends_on_one_machine_is_reported_if_machines_suffice(
    layout: str, policy: str, suggestion: str
) -> None:
    health = assess_cluster(with_volume(layout, policy), chunks={"v": (((1, 2, 3), 2),)}, voters=(1, 4, 6))
    advice = [fact.advice for fact in health.facts if fact.code == "volume-on-one-machine"]
    assert advice == ([mentions(f"bucket set-policy v '{suggestion}'")] if suggestion else [])
    assert health.machine_margins == MachineMargins(0, 0)
    assert "one machine can lose data" in health.sentence


def test_machine_policy_with_two_fragments_on_a_machine_is_not_as_policy() -> None:
    cluster = with_volume(policy="replicated(3,domain=machine)")
    assert codes(assess_cluster(cluster, chunks={"v": (((1, 2, 3), 2),)}, voters=VOTERS)) == ["not-as-policy"]


def test_voters_on_one_machine_are_reported_if_machines_suffice() -> None:
    health = assess_cluster(with_volume(), chunks=SPREAD, voters=(1, 2, 3))
    assert [(fact.code, fact.subject) for fact in health.facts] == [("voters-on-one-machine", "a")]
    assert (health.severity, health.machine_margins) == (1, MachineMargins(2, 0))
    two_machines = assess_cluster(with_volume("aaabbb"), chunks=SPREAD, voters=(1, 2, 3, 4, 5))
    assert codes(two_machines) == []


def test_unnamed_node_on_a_shared_host_is_reported_and_keeps_the_machine_running() -> None:
    cluster = with_volume()
    name_machines(cluster, "aabbc-", hosts="xxyyzz")
    health = assess_cluster(cluster, chunks=SPREAD, voters=VOTERS)
    assert [(fact.code, fact.subject) for fact in health.facts] == [("machine-unnamed", "6")]
    seen = observed(cluster.nodes, build_owner_reports(cluster, cluster.nodes, SPREAD), 1, VOTERS)
    machines = verdicts(cluster, seen)
    assert (machines["b"].may_stop, machines["c"].why_not_stop) == (True, mentions("set-machine 6 c"))


def test_report_from_before_a_renaming_is_ignored() -> None:
    cluster = with_volume()
    reports = build_owner_reports(cluster, cluster.nodes, SPREAD)
    name_machines(cluster, "abcbab")
    seen = observed(cluster.nodes, reports, 1, (1, 2, 3))
    assert not any(machine.may_stop for machine in verdicts(cluster, seen).values())


def test_names_without_shared_machines_keep_the_released_digest() -> None:
    assert members_digest(cluster_on("abc").views) == members_digest(ControlStateHarness(3).views)


def test_machine_must_not_stop_while_a_link_elsewhere_is_cut() -> None:
    cluster = with_volume()
    seen = observed(cluster.nodes, build_owner_reports(cluster, cluster.nodes, SPREAD), 1, VOTERS)
    machines = verdicts(cluster, replace(seen, cut=frozenset({(NodeId(2), NodeId(4))})))
    assert {name for name, machine in machines.items() if machine.may_stop} == {"a", "b"}


def test_machine_with_the_only_reliable_copies_is_needed() -> None:
    cluster = with_volume()
    where = classify_disks(cluster.views, cluster.nodes, {DiskId(5)})
    tolerance = fault_tolerance_of([((DiskId(3), DiskId(4), DiskId(5)), 2)], where)
    assert (tolerance.needed, tolerance.needed_machines, tolerance.machines) == ((), (3,), 0)


def test_machine_stays_needed_if_the_owner_cannot_reach_the_other_copy() -> None:
    cluster, chunks = with_volume(), {"v": (((3, 4, 6), 2),)}
    reports = build_owner_reports(cluster, cluster.nodes, chunks)
    direct = build_owner_reports(cluster, cluster.nodes - {6}, chunks)[NodeId(1)]
    with_unheard = reports[NodeId(1)].tolerances or ()
    reports[NodeId(1)] = replace(direct, unheard=(NodeId(6),), tolerances_with_unheard=with_unheard)
    machines = verdicts(cluster, observed(cluster.nodes, reports, 1, VOTERS))
    assert {name for name, machine in machines.items() if machine.may_stop} == {"a", "c"}


@pytest.mark.parametrize(("layout", "may_stop"), [("aabbcc", False), ("aabbccd", True)])
def test_machine_must_not_stop_if_writes_would_fail(layout: str, may_stop: bool) -> None:
    cluster, chunks = with_volume(layout, "ec(4,2,domain=node)"), {"v": (((1, 2, 3, 4, 5, 6), 2),)}
    seen = observed(cluster.nodes, build_owner_reports(cluster, cluster.nodes, chunks), 1, VOTERS)
    machine = verdicts(cluster, seen)["a"]
    assert (machine.may_stop, machine.stops_only_writes) == (may_stop, not may_stop)
    assert machine.why_not_stop == ("" if may_stop else mentions("bucket 'v'", "5 nodes", 4))


@pytest.mark.parametrize(("down", "needed"), [((), set()), ((6,), {1, 2, 3, 4, 5})])
def test_writes_depend_on_each_node_once_none_is_spare(down: tuple[int, ...], needed: set[int]) -> None:
    cluster = with_volume(policy="ec(4,2,domain=node)")
    live = cluster.nodes - set(down)
    seen = observed(live, build_owner_reports(cluster, live), 1, VOTERS)
    writes = WriteRequirements(cluster.views, seen.safety(cluster.views))
    assert {node for node in cluster.nodes if writes.describe_outage((node,))} == needed
