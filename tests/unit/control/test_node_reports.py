"""Heartbeat reports reach every node and appear in status, events and metrics."""

from __future__ import annotations

import pytest
import trio
from trio.testing import MockClock

from blockstore import config
from blockstore.codec.messages import (
    ChangeNode,
    CreateVolume,
    Durability,
    Events,
    FaultTolerance,
    FetchDurability,
    FetchEvents,
    FetchStatus,
    FetchView,
    RepairFacts,
    Status,
    View,
)
from blockstore.control.health.safety import NodeReport, members_digest
from blockstore.ids import GiB, MiB, NodeId, VolumeId
from blockstore.metrics import Metric
from tests.unit.control.sim_cluster import SimControlCluster, sim_cluster
from tests.unit.mentions import mentions

V = VolumeId(1)


async def status(cluster: SimControlCluster, number: int) -> Status:
    response = await cluster.ask(number, FetchStatus())
    assert isinstance(response, Status)
    return response


async def codes(cluster: SimControlCluster, number: int) -> list[tuple[str, str]]:
    response = await cluster.ask(number, FetchEvents(0, 0.0))
    assert isinstance(response, Events)
    return [(event.code, event.text) for event in response.events]


async def test_heartbeat_report_reaches_all_nodes(autojump_clock: MockClock) -> None:
    async with sim_cluster(3) as cluster:
        await cluster.create_volume(1, "v")
        views = cluster.machines[1].running.views
        owner = cluster.owner_of(cluster.machines[1].running, "v")[0]
        [disk] = (item.disk for item in views.disks_of(NodeId(owner)))
        reported = NodeReport(
            used_bytes=((disk, 5 * MiB),),
            suspect=(disk,),
            owned=(V,),
            under_protected=((V, 3, 0),),
            damaged=((disk, 4),),
            full=(disk,),
            repairs=(RepairFacts(V, 7, 8 * MiB, 1, 2 * MiB, ((disk, 9),)),),
            tolerances=(((V,), FaultTolerance(1, 1, 1, (NodeId(2),), (NodeId(3),), False, False, True)),),
            silent=(NodeId(2),),
            members=members_digest(views),
        )
        cluster.machines[owner].facts = reported
        await trio.sleep(1)
        for control in cluster.running:
            assert control.observed().reports[NodeId(owner)] == reported
            assert control.observed().machines[NodeId(owner)].release == "test"
            assert control.observed().machines[NodeId(owner)].ahead_seconds == pytest.approx(0.0, abs=0.1)
            assert (control.suspect_disks(), control.full_disks()) == ({disk}, {disk})
            assert (control.n_damaged(disk), control.is_endangered()) == (4, True)
            assert control.used_bytes() == {disk: 5 * MiB}
            result = await status(cluster, control.me)
            assert result.repairs == reported.repairs
            assert result.is_unfinished
            [node_status] = (node for node in result.nodes if node.node == owner)
            assert node_status.disks == ((disk, GiB, 5 * MiB, "suspect"),)
        cluster.machines[owner].facts = NodeReport(under_protected=((V, 0, 0), (V, 3, 1)))
        await trio.sleep(1)
        assert not any(control.is_endangered() for control in cluster.running)
        for result, is_endangered in (
            (FaultTolerance(1, 1, 1, (), (), False, False, True), False),
            (FaultTolerance(0, 0, 0, (), (), False, False, False), True),  # what is missing may come back
            (FaultTolerance(0, 0, 0, (), (), True, False, False), False),  # it was meant to have one copy
            # No fragments are left to rebuild from.
            (FaultTolerance(-1, -1, -1, (), (), False, False, False), False),
        ):
            cluster.machines[owner].facts = NodeReport(tolerances=(((V,), result),))
            await trio.sleep(1)
            assert {control.is_endangered() for control in cluster.running} == {is_endangered}


async def test_status_lists_nodes_and_whether_they_may_stop(
    autojump_clock: MockClock,
) -> None:
    async with sim_cluster(4) as cluster:
        voters = cluster.machines[1].running.voters
        result = await status(cluster, 2)
        assert result.leader == cluster.leader
        assert {node.node for node in result.nodes if node.voter} == voters
        assert [(node.live, node.may_stop, node.why_not_stop) for node in result.nodes] == [
            (True, True, "")
        ] * 4
        assert [node.address for node in result.nodes] == [f"tcp://10.0.0.1:{7000 + n}" for n in (1, 2, 3, 4)]
        assert {(node.incarnation, node.release, node.state) for node in result.nodes} == {
            (1, "test", "active")
        }
        dead = next(node for node in voters if node != cluster.leader)
        cluster.kill(dead)
        await trio.sleep(3)
        result = await status(cluster, cluster.leader)
        for node in result.nodes:
            assert node.live == (node.node != dead)
            is_needed = node.node in voters - {dead}
            assert node.may_stop != is_needed
            assert ("1 of 3" in node.why_not_stop) == is_needed


async def test_node_down_and_up_are_logged(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(config, "LOST_AFTER_SECONDS", 5.0)
    async with sim_cluster(4) as cluster:
        victim = cluster.other_than(cluster.leader, 1).me
        leader = cluster.leader
        [disk] = cluster.machines[1].running.views.disks_of(victim)
        cluster.kill(victim)
        await trio.sleep(3)
        reported = await codes(cluster, leader)
        assert ("node-down", mentions(f"node {victim}")) in reported
        assert "disk-lost" not in dict(reported), "a reboot takes longer"
        await trio.sleep(5)
        given_up = mentions(f"disk {disk.disk}", f"node {victim}")
        assert ("disk-lost", given_up) in await codes(cluster, leader)
        await cluster.start(victim)
        await trio.sleep(3)
        reported = (await codes(cluster, leader))[-4:]
        assert ("node-up", mentions(f"node {victim}")) in reported
        assert ("disk-found", mentions(f"disk {disk.disk}", f"node {victim}")) in reported


async def test_a_node_that_retires_goes_when_it_is_empty(autojump_clock: MockClock) -> None:
    async with sim_cluster(4) as cluster:
        leaving = cluster.other_than(cluster.leader, 1).me
        control = cluster.machines[1].running
        [disk] = control.views.disks_of(leaving)
        cluster.machines[leaving].facts = NodeReport(used_bytes=((disk.disk, MiB),))
        await trio.sleep(1)
        await cluster.ask(1, ChangeNode(leaving, "retiring", cluster.request()))
        await trio.sleep(5)
        assert control.views.node(leaving) is not None
        cluster.machines[leaving].facts = NodeReport(used_bytes=((disk.disk, 0),))
        await cluster.until(lambda: control.views.node(leaving) is None)
        gone = mentions(f"node {leaving}")
        await trio.sleep(0.5)
        assert ("node-removed", gone) in await codes(cluster, 1)
        cluster.kill(leaving)
        await cluster.until(lambda: leaving not in control.voters | control.members[1])


async def test_wait_for_future_revision_is_bounded(autojump_clock: MockClock) -> None:
    async with sim_cluster(2) as cluster:
        control = cluster.machines[1].running
        began, later = cluster.clock.now(), control.revision + 1
        result: list[View] = []

        async def ask(revision: int) -> None:
            response = await cluster.ask(1, FetchView("v", revision))
            assert isinstance(response, View)
            result.append(response)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask, later)
            await trio.sleep(0.2)
            assert not result
            await cluster.create_volume(2, "v")
        assert result[0].revision >= later
        assert result[0].volume is not None
        assert cluster.clock.now() - began < 0.6
        await ask(control.revision + 1_000)
        assert result[1].revision == control.revision
        assert cluster.clock.now() - began > 1.0


async def test_durability_uses_measured_repair_speed(autojump_clock: MockClock) -> None:
    async with sim_cluster(3) as cluster:
        await cluster.create_volume(1, "v")
        await trio.sleep(0.5)
        assumed = await cluster.ask(1, FetchDurability())
        cluster.machines[2].facts = NodeReport(repairs=(RepairFacts(V, 7, GiB, 0, 3 * MiB),))
        cluster.machines[3].facts = NodeReport(repairs=(RepairFacts(V, 7, GiB, 0, 2 * MiB),))
        await trio.sleep(10)
        measured = await cluster.ask(1, FetchDurability())
        assert isinstance(assumed, Durability)
        assert isinstance(measured, Durability)
        speed = dict(measured.assumed)["repair_bytes_per_second"]
        assert speed == pytest.approx(5 * MiB, rel=0.05)
        assert dict(assumed.assumed)["repair_bytes_per_second"] != speed
        assert (await status(cluster, 1)).repair_bytes_per_second == pytest.approx(speed, rel=0.05)
        assert measured.protections[0].repair_days > assumed.protections[0].repair_days


async def test_metrics_match_status(autojump_clock: MockClock) -> None:
    async with sim_cluster(4) as cluster:
        cluster.kill(victim := cluster.other_than(cluster.leader, 1).me)
        await trio.sleep(3)
        result = await status(cluster, 1)
        control = cluster.machines[1].running

        def value(name: str, metrics: list[Metric]) -> float:
            [item] = (metric for metric in metrics if metric.name == name)
            return item.value

        metrics = list(control.metrics(await control.fetch_health()))
        assert value("health_severity", metrics) == result.severity == 1
        assert (value("nodes", metrics), value("nodes_live", metrics)) == (4, 3)
        assert value("control_leader", metrics) == result.leader
        assert value("control_is_leader", metrics) == (result.leader == 1)
        assert value("control_has_lease", metrics) == 1
        assert value("control_voters", metrics) == 3
        assert value("control_revision", metrics) == result.revision
        facts = {
            (dict(item.labels)["code"], dict(item.labels)["subject"])
            for item in metrics
            if item.name == "health_fact"
        }
        assert facts == {(fact.code, fact.subject) for fact in result.facts}
        assert ("node-down", str(victim)) in facts


async def test_leader_actions_are_logged(autojump_clock: MockClock) -> None:
    async with sim_cluster(4) as cluster:
        await cluster.create_volume(1, "v")
        await trio.sleep(0.5)
        reported = await codes(cluster, 1)
        for event in (
            ("leader", mentions("node 1")),
            ("node-joined", mentions("node 4", "10.0.0.1:7004")),
            ("members", mentions("1, 2, 3", "learners: 1")),
            ("volume-created", mentions("bucket 'v'")),
        ):
            assert reported.count(event) == 1, event
        first = cluster.leader
        owned = cluster.machines[1].running.views.volumes_of(NodeId(first))
        cluster.kill(first)
        await trio.sleep(3)
        asked = next(iter(cluster.running)).me
        reported = await codes(cluster, asked)
        assert ("leader", mentions(f"node {cluster.leader}")) in reported
        for volume in owned:
            record = cluster.machines[asked].running.views.volume(volume.volume)
            assert record is not None
            moved = mentions("volume 1", f"from node {first}", f"to node {record.owner}", "epoch 2")
            assert ("owner", moved) in reported


async def test_data_spreads_over_a_node_that_joins(autojump_clock: MockClock) -> None:
    async with sim_cluster(3) as cluster:
        await cluster.create_volume(1, "v")
        await cluster.join(4)
        await trio.sleep(1)
        spread = mentions("replicated(3)")
        assert [text for code, text in await codes(cluster, 1) if code == "groups"][-1] == spread
        for policy in cluster.machines[1].running.views.policies():
            assert {disk for group in policy.groups for disk in group} == {1, 2, 3, 4}


async def test_status_warns_of_writes_that_need_a_node(autojump_clock: MockClock) -> None:
    async with sim_cluster(3) as cluster:
        await cluster.ask(1, CreateVolume("v", "bucket", "ec(2,1)", False, cluster.request()))
        control = cluster.machines[1].running
        tolerance = FaultTolerance(1, 1, 1, (), (), True, False, False)
        cluster.machines[cluster.owner_of(control, "v")[0]].facts = NodeReport(
            owned=(V,), tolerances=(((V,), tolerance),), members=members_digest(control.views)
        )
        await trio.sleep(1)
        verdicts = [(node.may_stop, node.stop_warning) for node in (await status(cluster, 1)).nodes]
        assert verdicts == [(True, mentions("bucket 'v'", "3 nodes"))] * 3
