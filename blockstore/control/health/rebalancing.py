"""The progress of rebalancing, for the status and the metrics.

The remaining work follows from the usage of the disks. Only the owners know whether their fragments can move,
and they report that in their heartbeats. Disks are compared within their class, and the most uneven class
is reported.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from blockstore.codec.messages import Rebalancing, RepairFacts
from blockstore.control.health.observation import ClusterObservation, report_of, suspect_disks
from blockstore.control.health.slow_disks import slow_disks
from blockstore.control.state.disk_loads import build_disk_loads
from blockstore.control.state.views import Views
from blockstore.metrics import Metric, gauge
from blockstore.placement.balance import DiskLoad, is_uneven, mean_utilization

STATES = ("balanced", "moving", "waiting", "blocked")

RESIDUAL_SPREAD_MAX = 0.1
"""The difference in utilization that still counts as balanced once no fragment can move."""


def assess_rebalancing(views: Views, observed: ClusterObservation) -> Rebalancing | None:
    """Return the progress of rebalancing, or None if there is no leader or no disk."""
    reports = [report_of(observed, node) for node in observed.live]
    slow = slow_disks(views, observed.live, (disk for report in reports for disk in report.slow))
    loads = build_disk_loads(
        views,
        dict(usage for report in reports for usage in report.used_bytes),
        {disk for report in reports for disk in report.full},
        suspect_disks(observed).union(slow),
    ).values()
    if not loads or not observed.leader:
        return None
    work = [facts for report in reports for facts in report.repairs]
    by_class = [
        _assess_class([load for load in loads if load.disk_info.disk_class == disk_class], work)
        for disk_class in sorted({load.disk_info.disk_class for load in loads})
    ]
    worst = max(
        by_class, key=lambda one: (one.state != "balanced", one.highest_utilization - one.lowest_utilization)
    )
    return replace(worst, remaining_bytes=sum(progress.remaining_bytes for progress in by_class))


def _assess_class(loads: Sequence[DiskLoad], work: Sequence[RepairFacts]) -> Rebalancing:
    """Return the progress among the disks of one class."""
    shares = [load.utilization for load in loads]
    can_move = any(facts.can_rebalance for facts in work)
    if not is_uneven(loads) or (not can_move and max(shares) - min(shares) <= RESIDUAL_SPREAD_MAX):
        return Rebalancing("balanced", 0, min(shares), max(shares))
    if can_move:
        state = "moving"
    elif any(facts.fragments for facts in work):
        state = "waiting"
    else:
        state = "blocked"
    mean = mean_utilization(loads)
    excess_bytes = round(sum(max(0.0, load.excess(mean)) for load in loads))
    return Rebalancing(state, excess_bytes, min(shares), max(shares))


def rebalancing_metrics(progress: Rebalancing | None) -> Iterator[Metric]:
    """Yield the Prometheus metrics of the progress, if it is known."""
    if progress is None:
        return
    for state in STATES:
        yield gauge(
            "rebalance_state",
            "1 for the current state of rebalancing, and 0 for the others.",
            state == progress.state,
            state=state,
        )
    yield gauge(
        "rebalance_remaining_bytes",
        "Bytes that must move until all disks are equally full.",
        progress.remaining_bytes,
    )
