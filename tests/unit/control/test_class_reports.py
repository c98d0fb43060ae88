"""Reports and plans judge each disk class alone, and also the journal's disks."""

from __future__ import annotations

from dataclasses import replace as replace_report

import pytest
from msgspec.structs import replace

from blockstore.admin.node_plan import plan_node
from blockstore.admin.usable_space import find_usable_space
from blockstore.codec.files.control_record import Transaction, encode_record
from blockstore.codec.messages import ClassStatus, NodeStatus, RepairFacts, Status, VolumeView
from blockstore.control.health.assessment import Health, assess_health
from blockstore.control.health.class_space import class_metrics
from blockstore.control.health.durability import assess_durability
from blockstore.control.health.observation import ClusterObservation
from blockstore.control.health.write_outage import WriteRequirements
from blockstore.control.state.group_table import parity_of, topology_of
from blockstore.control.state.views import disk_key
from blockstore.control.transactions import commands
from blockstore.control.transactions.decommission import change_node
from blockstore.control.transactions.disk_removal import check_drain_fits
from blockstore.errors import InvalidRequest, TransactionConflict
from blockstore.ids import GiB, MiB
from blockstore.placement.assumptions import DEFAULT_ASSUMPTIONS
from blockstore.placement.policy import Policy
from blockstore.placement.target import choose, forecast
from tests.unit.control.cluster_state import ControlStateHarness, build_owner_reports

COLD = "replicated(3,class=hdd)"


def make_cluster(n_plain: int = 3, n_hdd: int = 3, policy: str = COLD) -> ControlStateHarness:
    """Return nodes with one disk of 1 GiB each, whose ID is the node's. The last `n_hdd` have a class."""
    cluster = ControlStateHarness(n_plain + n_hdd)
    for disk in cluster.views.disks()[n_plain:]:
        put = disk_key(disk.disk), encode_record(replace(disk, disk_class="hdd"))
        cluster.apply(Transaction(cluster.requests.next(), (), (put,)))
    cluster.create("cold", policy)
    return cluster


def observe(cluster: ControlStateHarness, used=None, full=(), down=()) -> ClusterObservation:
    live = cluster.nodes.difference(down)
    reports = {
        node: replace_report(
            report, used_bytes=((node, (used or {}).get(node, 0)),), full=(node,) if node in full else ()
        )
        for node, report in build_owner_reports(cluster, live).items()
    }
    return ClusterObservation(live, reports, lambda _: 0.0, min(live), live)


def assess(cluster: ControlStateHarness, **state) -> Health:
    return assess_health(cluster.views, observe(cluster, **state), parity_of)


def subjects(health: Health, code: str) -> list[str]:
    return [fact.subject for fact in health.facts if fact.code == code]


def drain(cluster: ControlStateHarness, node: int) -> Transaction | None:
    return change_node(cluster.views, node=node, state="leaving", request=cluster.requests.next())


def test_cluster_without_classes_reports_none() -> None:
    health = assess(make_cluster(3, 0, "replicated(3)"), full=(1, 2, 3))
    assert (health.classes, subjects(health, "class-full")) == ((), [])


def test_full_class_is_not_hidden_by_an_empty_one() -> None:
    cluster, used = make_cluster(), dict.fromkeys((4, 5, 6), 900 * MiB)
    health = assess(cluster, used=used, full=(4,))
    assert (subjects(health, "class-nearly-full"), subjects(health, "class-full")) == (["hdd"], [])
    health = assess(cluster, used=used, full=(4, 5))
    assert health.classes == (
        ClassStatus("default", 3, 3 * GiB, 0, 3 * GiB, False),
        ClassStatus("hdd", 3, 3 * GiB, 2700 * MiB, 124 * MiB, True),
    )
    assert subjects(health, "class-full") == ["hdd"]
    assert "class hdd is full" in health.sentence
    assert [metric.value for metric in class_metrics(health.classes)][3::4] == [0, 1]


def test_classes_of_different_fullness_are_balanced() -> None:
    cluster, used = make_cluster(), dict.fromkeys((4, 5, 6), 512 * MiB)
    assert assess(cluster, used=used).rebalancing.state == "balanced"
    uneven = assess(cluster, used={**used, 1: 300 * MiB}).rebalancing
    assert (uneven.state, uneven.remaining_bytes) == ("blocked", 200 * MiB)


@pytest.mark.parametrize(("down", "policy"), [((5, 6), COLD), ((2, 3), "replicated(3)")])
def test_writes_need_the_class_and_the_journal(down: tuple[int, int], policy: str) -> None:
    cluster = make_cluster()
    assert subjects(assess(cluster, down=down), "too-few-to-write") == [policy]
    writes = WriteRequirements(cluster.views, observe(cluster).safety(cluster.views))
    assert "cold" in writes.describe_outage(down)
    assert not writes.describe_outage((3, 6))


@pytest.mark.parametrize(("n_plain", "n_hdd", "can_heal"), [(4, 3, False), (3, 4, False), (4, 4, True)])
def test_healing_needs_a_spare_node_in_each_class(n_plain: int, n_hdd: int, can_heal: bool) -> None:
    cluster = make_cluster(n_plain, n_hdd)
    assert assess_durability(cluster.views, observe(cluster), DEFAULT_ASSUMPTIONS).can_heal == can_heal


def test_durability_is_that_of_the_weaker_part() -> None:
    def loss(n_plain: int, n_hdd: int) -> float:
        topology = topology_of(make_cluster(n_plain, n_hdd).views)
        return forecast(Policy.parse(COLD), topology, 10, DEFAULT_ASSUMPTIONS).markov

    assert loss(3, 4) == loss(4, 3) > loss(4, 4)


def test_target_is_met_within_one_class() -> None:
    topology = topology_of(make_cluster(3, 8).views)
    assert choose(topology, 4, DEFAULT_ASSUMPTIONS).n <= 3
    cold = choose(topology, 4, DEFAULT_ASSUMPTIONS, "hdd")
    assert (cold.disk_class, cold.n > 3) == ("hdd", True)
    with pytest.raises(InvalidRequest, match="journal"):
        choose(topology, 14, DEFAULT_ASSUMPTIONS, "hdd")


def test_new_target_keeps_the_class() -> None:
    cluster = make_cluster(3, 6)
    request = cluster.requests.next()
    cluster.apply(commands.change_policy(cluster.views, name="cold", policy="", request=request, target=4))
    assert Policy.parse(cluster.views.volume_by_name("cold").policy).disk_class == "hdd"


@pytest.mark.parametrize(("nodes", "scope"), [((1, 2, 3), "without a class"), ((4, 5, 6), "of class hdd")])
def test_last_disks_of_a_needed_class_cannot_be_drained(nodes: tuple[int, ...], scope: str) -> None:
    cluster = make_cluster()
    cluster.apply(drain(cluster, nodes[0]))
    second, concurrent = drain(cluster, nodes[1]), drain(cluster, nodes[2])
    cluster.apply(second)
    with pytest.raises(TransactionConflict):
        cluster.apply(concurrent)
    with pytest.raises(InvalidRequest, match=f"no usable disk {scope}"):
        drain(cluster, nodes[2])
    with pytest.raises(InvalidRequest, match=f"no usable disk {scope}"):
        check_drain_fits(cluster.views, nodes[2], {}, {})


def test_unused_class_can_be_drained() -> None:
    cluster = make_cluster(3, 1, "replicated(3)")
    assert drain(cluster, 4) is not None
    check_drain_fits(cluster.views, 4, {(1, 3): MiB}, dict.fromkeys(range(1, 5), 0))


def test_disk_drain_counts_only_the_space_of_its_class() -> None:
    views = make_cluster(4, 4).views
    used = {**dict.fromkeys(range(1, 5), 0), **dict.fromkeys(range(5, 9), 860 * MiB)}
    check_drain_fits(views, 1, {(1, 3): 500 * MiB}, used)
    with pytest.raises(InvalidRequest, match="of class hdd"):
        check_drain_fits(views, 8, {(1, 3): 500 * MiB}, used)


def make_status(n_plain: int, n_hdd: int, hdd_used: int = 0) -> Status:
    nodes = tuple(
        NodeStatus(n, True, True, 1, "", (), ((n, GiB, 0, "active"),))
        if n <= n_plain
        else NodeStatus(n, True, True, 1, "", (), ((n, GiB, hdd_used, "active"),), disk_classes=((n, "hdd"),))
        for n in range(1, n_plain + n_hdd + 1)
    )
    classes = assess(make_cluster(n_plain, n_hdd), used={n.node: n.disks[0][2] for n in nodes}).classes
    return Status(
        "lab", 1, 1, 1, nodes, (VolumeView(1, "cold", "bucket", COLD, 1, 1),), (), "", 0, classes=classes
    )


def test_node_plan_checks_each_class() -> None:
    assert plan_node(make_status(3, 5), "drain", 8).n_nodes == 4
    for status, node, reason in (
        (make_status(5, 3), 8, "2 nodes with disks of class hdd"),
        (make_status(3, 5), 1, "2 nodes with disks without a class"),
        (make_status(4, 4, 900 * MiB), 8, "bytes on disks of class hdd"),
    ):
        with pytest.raises(InvalidRequest, match=reason):
            plan_node(status, "drain", node)


def test_usable_space_is_that_of_the_class() -> None:
    status = make_status(3, 6, 768 * MiB)
    assert find_usable_space(status, "ec(4,2,class=hdd)") == (4 * GiB, GiB)
    assert find_usable_space(status, "replicated(3)") == (GiB, GiB)
    assert find_usable_space(replace(status, classes=()), "replicated(3)") == (3 * GiB, 1536 * MiB)


@pytest.mark.parametrize(("down", "names_class"), [((), True), ((6,), True), ((3,), False)])
def test_blocked_repair_advises_the_class_that_lacks_disks(down: tuple[int, ...], names_class: bool) -> None:
    cluster = make_cluster()
    observed, [volume] = observe(cluster, down=down), cluster.views.volumes()
    observed.reports[1] = replace_report(
        observed.reports[1],
        under_protected=((volume.volume, 1, 1),),
        repairs=(RepairFacts(volume.volume, 1, MiB, 1, 0),),
    )
    health = assess_health(cluster.views, observed, parity_of)
    [advice] = [fact.advice for fact in health.facts if fact.code == "under-protected"]
    assert ("add-disk --class hdd" in advice) == names_class
    assert down or "add-disk --class hdd" in health.sentence
