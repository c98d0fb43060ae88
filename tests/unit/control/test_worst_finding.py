"""The summary names the worst finding, and the status promises no repair or read that cannot happen."""

from dataclasses import replace
from itertools import combinations, product

import pytest

from blockstore.codec.messages import RepairFacts
from blockstore.control.health.checks.catalog import HEALTH_CODES
from blockstore.control.health.findings import SEVERITIES
from blockstore.control.health.repair_obstacles import RepairObstacles
from blockstore.control.health.safety import NodeReport
from blockstore.control.health.summary import FailureMargins, build_summary, describe_worst
from blockstore.control.transactions.decommission import change_node
from blockstore.ids import GiB, MiB
from tests.unit.control.cluster_state import ControlStateHarness, build_owner_reports
from tests.unit.control.test_assignment import with_journal
from tests.unit.control.test_health import assess_cluster, observed
from tests.unit.control.test_summary import ALL, five_nodes
from tests.unit.mentions import mentions

DEGRADED = {"v": (((1, 2, 0), 2),)}
LACKING = NodeReport(under_protected=((1, 7, 1),))
FULL = NodeReport(used_bytes=((3, GiB),), full=(3,))


def find(code, severity, subject="1"):
    label = f"{code.name} {severity} {subject}"
    return code.finding(
        subject, severity=severity, what=f"{label}.", impact="", recovery="", action=f"Fix {label}."
    )


def test_milder_finding_hides_nothing_and_order_changes_nothing():
    findings = [find(*case) for case in product(HEALTH_CODES.values(), SEVERITIES)]
    findings += [find(code, "warning", "2") for code in HEALTH_CODES.values()]
    for pair in combinations(findings, 2):
        text = describe_worst(pair)
        assert text == describe_worst(reversed(pair))
        ranks = [(SEVERITIES[finding.severity], finding.code.concern) for finding in pair]
        if ranks[0] != ranks[1]:
            milder, worse = pair if ranks[0] < ranks[1] else reversed(pair)
            assert text.startswith(describe_worst([worse]))
            assert (worse.headline or milder.headline) in text
            assert (worse.remedy or milder.remedy) in text


def test_drain_hides_neither_a_full_disk_nor_a_blocked_repair():
    cluster = five_nodes()
    cluster.apply(change_node(cluster.views, node=4, state="retiring", request=cluster.requests.next()))
    stuck = replace(LACKING, repairs=(RepairFacts(1, 7, MiB, 7, 0),))
    summary = assess_cluster(cluster, reports={1: stuck, 3: FULL}, chunks=DEGRADED, voters=ALL).sentence
    assert summary == mentions("Disk 3 is full", "delete data", "Add a node", "free space")


def test_dead_node_does_not_hide_a_full_disk():
    summary = assess_cluster(five_nodes(), 5, reports={3: FULL}, voters=ALL).sentence
    assert summary == mentions("Restart node 5", "Disk 3 is full")


@pytest.mark.parametrize("third", [None, NodeReport(suspect=(3,)), FULL], ids=["down", "failing", "full"])
@pytest.mark.parametrize("n_stuck", [None, 0, 3, 7])
def test_repair_without_a_target_asks_for_action(third, n_stuck):
    cluster = ControlStateHarness(3)
    cluster.create("v", "replicated(3)")
    with_journal(cluster, "v", 1, (1, 2, 3))
    repairs = () if n_stuck is None else (RepairFacts(1, 7, MiB, n_stuck, MiB),)
    reports = {1: replace(LACKING, repairs=repairs), **({3: third} if third else {})}
    health = assess_cluster(cluster, *([] if third else [3]), reports=reports, chunks=DEGRADED)
    assert "under-protected" in [fact.code for fact in health.facts]
    assert repr(health) == mentions(
        "add a node", without=("'None.'", "No action", "being rebuilt", "will finish")
    )


@pytest.mark.parametrize(
    "name", ["no-owner", "volume-damaged", "volume-waiting", "archive-missing", "port-unreachable"]
)
@pytest.mark.parametrize(("margin", "lost"), [(-1, "bucket 'v'"), (0, ""), (1, "")])
def test_data_is_not_called_readable_beside_a_finding_that_it_may_not_be(name, margin, lost):
    cluster = five_nodes()
    seen = observed(cluster.nodes, build_owner_reports(cluster, cluster.nodes), 1, ALL)
    obstacles = RepairObstacles.of(cluster.views, seen, seen.safety(cluster.views))
    outlook = FailureMargins("node", margin, 0, False, "", lost)
    findings = [find(HEALTH_CODES["under-protected"], "danger"), find(HEALTH_CODES[name], "warning")]
    assert "is readable" in build_summary(cluster.views, seen, outlook, obstacles, findings[:1])
    assert "is readable" not in build_summary(cluster.views, seen, outlook, obstacles, findings)


def test_rest_is_not_called_readable_if_it_is_on_a_dead_node():
    chunks = {"v": (((0, 0, 0), 2), ((5,), 0))}
    summary = assess_cluster(five_nodes(), 5, chunks=chunks, voters=ALL).sentence
    assert summary == mentions("is lost", "node 5", without=("readable",))


def test_repair_of_lost_data_is_not_promised():
    repairing = replace(LACKING, repairs=(RepairFacts(1, 7, MiB, 0, MiB),))
    health = assess_cluster(five_nodes(), reports={1: repairing}, chunks={"v": (((0, 0, 0), 2),)}, voters=ALL)
    assert repr(health) == mentions("under-protected", without=("'None.'", "will finish"))
