"""The exact wording of the status summary in each cluster state."""

from __future__ import annotations

from dataclasses import replace

import pytest
from msgspec.structs import replace as replace_fields

from blockstore.codec.messages import RepairFacts
from blockstore.control.health.assessment import assess_health
from blockstore.control.health.observation import MachineInfo
from blockstore.control.health.safety import NodeReport
from blockstore.control.state.group_table import parity_of
from blockstore.control.transactions.decommission import change_node
from blockstore.ids import DiskId, GiB, MiB, NodeId, VolumeId
from tests.unit.control.cluster_state import ControlStateHarness, build_owner_reports
from tests.unit.control.test_assignment import with_journal
from tests.unit.control.test_health import assess_cluster, observed
from tests.unit.mentions import mentions

ALL = (1, 2, 3, 4, 5)
RESCUE = (
    "Copy the data out before any restart of a running node. Then put any moved files back, or "
    "restore a backup."
)
SPARE = "The data can survive the loss of 2 nodes."


def five_nodes() -> ControlStateHarness:
    cluster = ControlStateHarness(5)
    cluster.create("v")
    with_journal(cluster, "v", 1, (1, 2, 3))
    return cluster


def test_fully_redundant() -> None:
    assert assess_cluster(five_nodes(), voters=ALL).sentence == f"All data is fully redundant. {SPARE}"


def test_nodes_dead() -> None:
    assert assess_cluster(five_nodes(), 5, voters=ALL).sentence == (
        "All data is readable, but redundancy is reduced because node 5 is down. "
        "The data can survive the loss of 1 more node. Restart node 5."
    )
    assert assess_cluster(five_nodes(), 4, 5, voters=ALL).sentence == (
        "All data is readable, but nodes 4 and 5 are down. "
        "There is no redundancy: one node failure can lose data. Restart nodes 4 and 5."
    )


def test_joined_and_never_started() -> None:
    cluster = five_nodes()
    cluster.join(6, started=False)
    assert assess_cluster(cluster, 6, voters=ALL).sentence == (
        f"All data is fully redundant, although node 6 never started. {SPARE} Start or remove node 6."
    )


def test_a_full_disk() -> None:
    cluster = five_nodes()
    disk = cluster.views.disks_of(NodeId(2))[0].disk
    full = NodeReport(used_bytes=((disk, GiB),), full=(disk,))
    assert assess_cluster(cluster, reports={2: full}, voters=ALL).sentence == (
        f"All data is fully redundant. {SPARE} Disk 2 is full, so writes may fail. Add disks or delete data."
    )


def test_a_wrong_clock_and_an_old_release() -> None:
    cluster = five_nodes()
    around = observed(cluster.nodes, build_owner_reports(cluster, cluster.nodes), 1, ALL)

    def told(**of_node_3: object) -> dict[NodeId, MachineInfo]:
        return {NodeId(node): MachineInfo("9.9.9", 0.1 * node) for node in ALL} | {
            NodeId(3): MachineInfo(**of_node_3)
        }  # type: ignore[arg-type]

    late = assess_health(
        cluster.views, replace(around, machines=told(release="9.9.9", ahead_seconds=-86_400.0)), parity_of
    )
    assert (
        late.sentence == f"All data is fully redundant. {SPARE} The clock of node 3 is wrong. Synchronize it."
    )
    assert late.facts[0].what == mentions("node 3", "1 day", "behind")
    assert late.severity == 1
    old = assess_health(cluster.views, replace(around, machines=told(release="0.6.0")), parity_of)
    assert (old.severity, old.sentence) == (0, f"All data is fully redundant. {SPARE}")
    assert "0.6.0 on node 3; 9.9.9 on nodes 1, 2, 4, 5" in old.facts[0].what


def test_repairing() -> None:
    repairing = NodeReport(
        owned=(VolumeId(1),),
        under_protected=((VolumeId(1), 7, 1),),
        repairs=(RepairFacts(VolumeId(1), 7, 600 * MiB, 0, 2 * MiB),),
    )
    health = assess_cluster(five_nodes(), reports={1: repairing}, chunks={"v": (((1, 2, 0), 2),)}, voters=ALL)
    assert health.sentence == (
        "All data is readable, and missing fragments are being rebuilt. "
        "The data can survive the loss of 1 more node. Repair will finish in about 5 min."
    )


def test_draining() -> None:
    cluster = five_nodes()
    cluster.apply(
        change_node(cluster.views, node=NodeId(4), state="retiring", request=cluster.requests.next())
    )
    assert (
        assess_cluster(cluster, voters=ALL).sentence
        == f"All data is fully redundant. {SPARE} Node 4 is being drained."
    )


def test_control_plane_without_majority() -> None:
    assert assess_cluster(five_nodes(), 3, 4, 5, leader=0, voters=ALL).sentence == (
        "No data is lost, but the cluster is unavailable. "
        "The control plane has 2 of its 5 voters and needs 3 for a quorum. Start nodes 3, 4 and 5."
    )
    assert (
        "until the control plane elects a leader"
        in assess_cluster(five_nodes(), leader=0, voters=ALL).sentence
    )


@pytest.mark.parametrize(
    ("n_mib", "rate_mib", "stuck", "end"),
    [
        (10, 10, 0, "about 1 s."),
        (1, 10, 0, "about 1 s."),
        (890, 10, 0, "about 89 s."),
        (3_600, 1, 0, "about 60 min."),
        (3_600, 0, 0, "1 more node."),
        (3_600, 10, 1, "1 more node. Add a node so that repair can finish."),
    ],
)
def test_repair_time_estimate(n_mib: int, rate_mib: int, stuck: int, end: str) -> None:
    """The estimate uses the combined speed of all owners."""
    facts = RepairFacts(VolumeId(1), 7, n_mib * MiB // 2, stuck, rate_mib * MiB // 2)
    reporting = NodeReport(under_protected=((VolumeId(1), 7, 1),), repairs=(facts,))
    other = NodeReport(repairs=(replace_fields(facts, stuck=0),))
    reported = {1: reporting, 2: other}
    health = assess_cluster(five_nodes(), reports=reported, chunks={"v": (((1, 2, 0), 2),)}, voters=ALL)
    assert health.sentence.endswith(end)


def test_failed_disks_and_nodes_are_listed_together() -> None:
    cluster = five_nodes()
    cluster.join(6, started=False)
    reported = {3: NodeReport(suspect=(DiskId(3),)), 4: NodeReport(suspect=(DiskId(4),))}
    summary = assess_cluster(
        cluster, 5, 6, reports=reported, chunks={"v": (((1, 2, 3), 2),)}, voters=ALL
    ).sentence
    assert "node 5 is down, node 6 never started and disks 3 and 4 are failing" in summary
    assert summary.endswith(". Restart node 5.")
    disk = assess_cluster(five_nodes(), reports={3: reported[3]}, voters=ALL).sentence
    assert "disk 3 is failing" in disk
    assert disk.endswith(". Check disk 3.")
    never = assess_cluster(cluster, 6, voters=ALL).sentence
    assert never.endswith(". Start or remove node 6.")


def test_lost_data_is_reported_without_a_leader() -> None:
    health = assess_cluster(five_nodes(), leader=0, chunks={"v": (((0, 0, 0), 2),)}, voters=ALL)
    assert health.sentence.startswith("Some data in bucket 'v' may be lost, and the cluster is unavailable")


def test_a_few_volumes_are_named_and_the_others_counted() -> None:
    cluster = ControlStateHarness(3)
    for number in range(6):
        cluster.create(f"v{number}")
        with_journal(cluster, f"v{number}", 1, (1, 2, 3))
    chunks = {f"v{number}": (((0, 0, 0), 2),) for number in range(5)}
    assert assess_cluster(cluster, chunks=chunks).sentence == (
        "Some data in bucket 'v0', bucket 'v1', bucket 'v2' and 2 more is lost. The rest is readable. "
        + RESCUE
    )


def test_unexamined_damage_to_a_last_copy_is_not_called_readable() -> None:
    cluster = five_nodes()
    reports = build_owner_reports(cluster, cluster.nodes, {"v": (((1,), 0),)})
    [(volumes, tolerance)] = reports[NodeId(1)].tolerances
    damaged = ((volumes, replace_fields(tolerance, is_lost=True)),)
    reports[NodeId(1)] = replace(reports[NodeId(1)], tolerances=damaged)
    health = assess_health(cluster.views, observed(cluster.nodes, reports, 1, ALL), parity_of)
    assert (
        health.sentence
        == "Some data in bucket 'v' may be lost, because a disk with its last copy is damaged. " + RESCUE
    )


@pytest.mark.parametrize(("dead", "has", "needs"), [((2, 3), 1, 2), ((1, 2, 3), 0, 2)])
def test_voters_that_are_missing_are_counted(dead: tuple[int, ...], has: int, needs: int) -> None:
    summary = assess_cluster(five_nodes(), *dead, leader=0, voters=(1, 2, 3)).sentence
    assert f"has {has} of its 3 voters and needs {needs} for a quorum. Start nodes " in summary
