"""Metrics about cluster health and about this node's member of the control plane."""

from __future__ import annotations

from collections.abc import Iterator

from blockstore.codec.messages import Status
from blockstore.control.health.backup_outcomes import list_backup_outcomes
from blockstore.control.replica import Replica
from blockstore.control.state.views import Views
from blockstore.metrics import Metric, counter, gauge


def health_metrics(health: Status) -> Iterator[Metric]:
    """Yield the severity of the cluster's health and the checks that its status lists."""
    yield gauge(
        "health_severity",
        "Cluster health: 0 is healthy, 1 is degraded, 2 is data at risk.",
        health.severity,
    )
    yield gauge(
        "health_seen_by",
        "ID of the node that assessed health: the leader, or this node if no leader is reachable.",
        health.seen_by,
    )
    # Several repositories can have the same check, but a series must not appear twice.
    for fact in {(fact.code, fact.subject, fact.severity): fact for fact in health.facts}.values():
        labels = {"code": fact.code, "subject": fact.subject, "severity": fact.severity}
        is_muted = "yes" if fact.muted_until else "no"
        yield gauge(
            "health_fact",
            "Always 1, with one series for each health check that the cluster status lists.",
            1,
            **labels,
            muted=is_muted,
        )


def backup_metrics(views: Views, now: float) -> Iterator[Metric]:
    """Yield the outcome of the last backup run to each repository."""
    for outcome in list_backup_outcomes(views, now):
        labels = {"repository": outcome.repository, "volumes": outcome.volumes}
        meaning = "Always 1, with the outcome of the last backup run as its state."
        yield gauge("backup_outcome", meaning, 1, **labels, state=outcome.state)
        yield gauge("backup_running", "1 while a backup run is in progress.", outcome.is_running, **labels)
        meaning = "Unix time at which a run last backed up everything, or 0."
        yield gauge("backup_last_success_seconds", meaning, outcome.succeeded, **labels)


def member_metrics(
    replica: Replica, *, n_live: int, has_lease: bool, late_seconds: float
) -> Iterator[Metric]:
    """Yield the metrics for node liveness, the lease, Raft and the delay of heartbeats."""
    raft = replica.raft
    yield gauge("nodes", "Number of nodes in the cluster.", len(replica.views.nodes()))
    yield gauge("nodes_live", "Number of nodes that this node sees as live, including itself.", n_live)
    yield gauge("control_leader", "ID of the control plane leader, or 0 if unknown.", replica.leader)
    yield gauge("control_is_leader", "1 if this node is the control plane leader.", raft.is_leader)
    yield gauge("control_has_lease", "1 while this node holds a lease to own volumes.", has_lease)
    yield gauge("control_voters", "Number of control plane voters.", len(raft.voters))
    yield gauge("control_term", "Raft term, which increases with each election.", raft.term)
    yield gauge("control_revision", "Revision of this node's control plane state.", replica.revision)
    yield gauge("control_log_committed_entries", "Index of the last committed Raft entry.", raft.commit_index)
    yield gauge(
        "control_log_applied_entries",
        "Index of the last Raft entry applied on this node.",
        raft.applied_index,
    )
    yield counter(
        "loop_late_seconds_total",
        "Total seconds by which event loop lag has delayed heartbeats.",
        late_seconds,
    )
