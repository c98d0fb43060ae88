"""Failover order, heartbeats and health checks when a failure affects many volumes."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest
import trio
from trio.testing import MockClock

from blockstore.codec.frame import BusWire
from blockstore.codec.messages import Fact, FetchView, Heartbeat, RepairFacts
from blockstore.control import assignment
from blockstore.control.assignment import move_transaction, plan_moves
from blockstore.control.health.assessment import assess_health
from blockstore.control.health.observation import ClusterObservation
from blockstore.control.health.report_limits import FINDINGS_MAX, limit_report
from blockstore.control.health.safety import NodeReport
from blockstore.control.requested_volumes import REQUESTED_MAX, REQUESTED_SECONDS, RequestedVolumes
from blockstore.control.state.group_table import parity_of
from blockstore.control.state.machine import check_transaction
from blockstore.ids import DiskId, NodeId, VolumeId
from tests.unit.control.cluster_state import ControlStateHarness, build_owner_reports
from tests.unit.control.sim_cluster import sim_cluster
from tests.unit.control.test_assignment import with_journal

SURVIVORS = frozenset({NodeId(2), NodeId(3)})


def with_volumes(n_volumes: int) -> ControlStateHarness:
    cluster = ControlStateHarness(3)
    for number in range(1, n_volumes + 1):
        cluster.create(f"v{number}")
    return cluster


def test_requested_and_active_volumes_move_first_and_the_rest_in_few_transactions() -> None:
    cluster = with_volumes(1_800)
    *_, active, requested = cluster.views.volumes_of(NodeId(1))
    with_journal(cluster, active.name, 1, (1, 2, 3))
    batches = []
    while moves := plan_moves(cluster.views, SURVIVORS, {NodeId(1)}, requested={requested.volume}):
        transaction = move_transaction(cluster.views, moves, cluster.requests.next())
        check_transaction(transaction)
        cluster.apply(transaction)
        batches.append([move.volume for move in moves])
    assert batches[0][:2] == [requested.volume, active.volume]
    assert len(batches) == 3
    assert cluster.views.owner_counts() == {2: 900, 3: 900}


async def test_lookup_at_a_follower_moves_the_volume_first(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(assignment, "MOVES_MAX", 1)
    async with sim_cluster(3) as cluster:
        for number in range(12):
            await cluster.create_volume(1, f"v{number}")
        victim = cluster.other_than(cluster.leader).me
        follower = cluster.other_than(cluster.leader, victim)
        await follower.catch_up(cluster.clock.now() + 1)
        requested, revision = follower.views.volumes_of(victim)[-1], follower.revision
        cluster.kill(victim)
        while follower.views.volumes_of(victim):
            await cluster.ask(follower.me, FetchView(requested.name))
            await trio.sleep(0.1)
        moved = follower.views.changed_volumes(revision)
        assert moved is not None
        assert (moved[0], len(moved)) == (requested.volume, 4)


def test_lookups_are_bounded_and_expire() -> None:
    requested = RequestedVolumes()
    requested.on_lookup(VolumeId(1), owner_silent_seconds=0.1, now=0.0)
    assert requested.local(0.0) == ()
    for volume in range(2 * REQUESTED_MAX):
        requested.on_lookup(VolumeId(volume), owner_silent_seconds=1.0, now=0.0)
    requested.on_report(NodeId(2), (VolumeId(1),), 0.0)
    assert requested.local(1.0) == tuple(range(REQUESTED_MAX, 2 * REQUESTED_MAX))
    assert VolumeId(1) in requested.anywhere(1.0)
    assert not requested.anywhere(REQUESTED_SECONDS)


def test_heartbeat_lists_are_short_but_keep_the_worst_volume_and_the_totals() -> None:
    volumes = [VolumeId(volume) for volume in range(1, 10_001)]
    report = limit_report(
        NodeReport(
            under_protected=tuple((volume, 1, int(volume != 9_000)) for volume in volumes),
            repairs=tuple(RepairFacts(volume, 2, 100, 0, 1, ((DiskId(1), 1),)) for volume in volumes),
            missed=tuple((volume, (1.5,) * 23) for volume in volumes),
        )
    )
    assert report.under_protected[0] == (9_000, 1, 0)
    assert sum(repair.n_bytes for repair in report.repairs) == 1_000_000
    assert sum(n for repair in report.repairs for _, n in repair.leaving) == 10_000
    beat = Heartbeat(
        NodeId(1),
        1,
        0.0,
        under_protected=report.under_protected,
        repairs=report.repairs,
        missed=report.missed,
    )
    assert len(BusWire().encode_bus(beat)) < 32_000


def test_status_lists_the_worst_volumes_and_notes_that_there_are_more() -> None:
    cluster = with_volumes(450)
    reports = build_owner_reports(cluster, SURVIVORS)
    worst = reports[NodeId(3)].owned[-1]
    for node, report in reports.items():
        degraded = tuple((volume, 1, int(volume != worst)) for volume in report.owned)
        reports[node] = replace(report, under_protected=degraded)
    observed = ClusterObservation(SURVIVORS, reports, lambda _: 0.0, NodeId(2), cluster.nodes)
    facts = assess_health(cluster.views, observed, parity_of).facts
    counts = Counter(fact.code for fact in facts)
    assert counts["no-owner"] == counts["under-protected"] == FINDINGS_MAX + 1
    listed: list[Fact] = [fact for fact in facts if fact.code == "under-protected"]
    assert (listed[0].subject, listed[0].severity) == (f"v{worst}", "danger")
    assert (listed[-1].subject, listed[-1].severity) == ("", "warning")
