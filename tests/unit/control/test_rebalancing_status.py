"""The status tells whether rebalancing is done, in progress, waiting or unable to go further."""

from __future__ import annotations

import pytest

from blockstore.codec.messages import RepairFacts
from blockstore.control.health.observation import ClusterObservation, repairs_of
from blockstore.control.health.rebalancing import assess_rebalancing, rebalancing_metrics
from blockstore.control.health.safety import NodeReport
from blockstore.ids import NodeId, VolumeId
from blockstore_cli.cluster.rebalancing import describe_rebalancing
from tests.unit.control.cluster_state import ControlStateHarness

MOVING = RepairFacts(VolumeId(0), 0, 0, 0, 0, can_rebalance=True)
REPAIRING = RepairFacts(VolumeId(1), 5, 500, 0, 0)


@pytest.mark.parametrize(
    ("share", "work", "state", "words"),
    [
        (0.02, (MOVING,), "balanced", ""),
        (0.08, (), "balanced", ""),
        (0.5, (MOVING,), "moving", "in progress"),
        (0.5, (REPAIRING,), "waiting", "waits for repairs"),
        (0.5, (), "blocked", "cannot go further"),
    ],
)
def test_state_follows_the_reports(
    share: float, work: tuple[RepairFacts, ...], state: str, words: str
) -> None:
    views = ControlStateHarness(2).views
    fuller, empty = views.disks()
    used = int(share * fuller.capacity)
    reports = {
        fuller.node: NodeReport(((fuller.disk, used),)),
        empty.node: NodeReport(((empty.disk, 0),), repairs=work),
    }
    observed = ClusterObservation(frozenset(reports), reports, lambda _: 0.0, NodeId(1), frozenset(reports))
    progress = assess_rebalancing(views, observed)
    assert progress is not None
    assert (progress.state, progress.remaining_bytes) == (state, used // 2 if words else 0)
    text = describe_rebalancing(progress)
    assert words in text if words else not text
    assert sum(metric.value for metric in rebalancing_metrics(progress)) == 1 + progress.remaining_bytes
    assert MOVING not in repairs_of(observed), "scripts wait until no repairs are listed"
