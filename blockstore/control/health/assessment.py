"""Overall cluster health, and whether a node can safely be stopped or removed.

Health is a pure function of the control plane state, node liveness and heartbeat reports. It consists of
health checks, a summary and a severity. The margin is the number of further node failures (disk failures in a
single-node cluster) that lose no data, which `safety.py` derives from the existing fragments. Availability
has its own margin, because the control plane needs a majority and new chunks need disks. A cluster is never
healthy while a node is down or a chunk lacks fragments, even during repair.

Severity 0 means that all guarantees hold. Severity 1 means that something is missing, but the data survives
another failure. Severity 2 means that it may not, or that some data is unavailable. Muted checks
(`muting.py`) are listed and affect the summary, but not the severity.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass

from blockstore.codec.messages import ClassStatus, DiskUsage, Fact, MachineMargins, NodeStatus, Rebalancing
from blockstore.control.health.checks.catalog import HEALTH_CODES, run_checks
from blockstore.control.health.class_space import assess_classes
from blockstore.control.health.findings import SEVERITIES
from blockstore.control.health.links import why_needed
from blockstore.control.health.muting import with_mute, with_node_mutes
from blockstore.control.health.observation import ClusterObservation
from blockstore.control.health.port_stop_rule import list_nodes, why_ports_forbid_stop
from blockstore.control.health.rebalancing import assess_rebalancing
from blockstore.control.health.repair_obstacles import RepairObstacles
from blockstore.control.health.safety import DataSafety, NodeReport
from blockstore.control.health.space_usage import assess_space
from blockstore.control.health.summary import FailureMargins, build_summary, format_volume_names
from blockstore.control.state.views import Views
from blockstore.errors import LastCopy, Unavailable
from blockstore.ids import NodeId

CODES: Mapping[str, str] = {name: code.subject for name, code in HEALTH_CODES.items()}
"""Every health check code, mapped to the type of its subject ("" if it has none).

A subject is a node ID, a disk ID, the two node IDs of a link, or a name.
"""


@dataclass(frozen=True, slots=True)
class Health:
    facts: tuple[Fact, ...]
    sentence: str
    severity: int
    machine_margins: MachineMargins | None = None
    rebalancing: Rebalancing | None = None
    classes: tuple[ClassStatus, ...] = ()
    space: tuple[DiskUsage, ...] = ()


def assess_health(
    views: Views, observed: ClusterObservation, parity: Callable[[str], int], safety: DataSafety | None = None
) -> Health:
    """Run all health checks. `parity` maps a policy text to the number of fragments a chunk may lose.

    `safety` saves computing `observed.safety(views)` if the caller has it already.
    """
    safety = safety or observed.safety(views)
    outlook = FailureMargins.of(views, observed, safety)
    obstacles = RepairObstacles.of(views, observed, safety)
    space = assess_space(views, observed)
    findings = list(run_checks(views, observed, safety, outlook, obstacles, parity, space))
    facts = tuple(_apply_mutes(views, finding.to_fact(), observed.wall) for finding in findings)
    sentence = build_summary(views, observed, outlook, obstacles, findings)
    severity = max((SEVERITIES[fact.severity] for fact in facts if not fact.muted_until), default=0)
    classes = assess_classes(views, observed.live, observed.reports)
    return Health(
        facts, sentence, severity, outlook.machines, assess_rebalancing(views, observed), classes, space
    )


def _apply_mutes(views: Views, fact: Fact, now: float) -> Fact:
    fact = with_mute(fact, views.mutes(), now)
    if fact.code == "machine-down":
        return with_node_mutes(fact, views.machines()[fact.subject], views.mutes(), now)
    return fact


def why_not_stop(views: Views, observed: ClusterObservation, safety: DataSafety, node: NodeId) -> str:
    """Return why a node must not be stopped now, or "" if it may.

    A node may stop if it is certainly down already, or if all data stays readable and the control plane keeps
    its majority without it.
    """
    n_voters, voters_up = len(observed.voters), observed.voters & observed.live
    if node not in observed.live:
        if 2 * len(voters_up) <= n_voters or _is_heard_by_others(observed, node):
            return "it is unreachable from here but may still be running, so check from another node"
        return ""
    n_left = len(voters_up - {node})
    if node in observed.voters and n_left <= n_voters // 2:
        return (
            f"the control plane would have {n_left} of {n_voters} voters, but needs {n_voters // 2 + 1} for "
            "a quorum"
        )
    if observed.second_hand:
        return "the links of some nodes are not known yet (try again in a moment)"
    if why := why_needed(node, observed.voters, observed.live, observed.cut):
        return why
    if why := why_ports_forbid_stop(node, observed.blocked_ports()):
        return why
    if (unfit := observed.unfit(views)) and node not in unfit:
        return f"{list_nodes(sorted(unfit))} cannot serve"
    if needing := safety.volumes_needing(node):
        return f"{format_volume_names(views, needing)} would be unreadable"
    if unknown := safety.unknown | safety.outdated:
        return (
            f"the redundancy of {format_volume_names(views, unknown)} is not known yet (try again in a "
            "moment)"
        )
    if unread := safety.unread:
        return (
            f"data in {format_volume_names(views, unread)} is currently unavailable and may exist only on "
            "this node"
        )
    return ""


def why_not_stop_any(nodes: Iterable[NodeStatus]) -> str:
    """Return why some node must not be stopped now, or "" if any single one of them may."""
    for node in nodes:
        if not node.may_stop:
            return f"node {node.node} must not be stopped: {node.why_not_stop or 'the cluster depends on it'}"
    return ""


def _is_heard_by_others(observed: ClusterObservation, node: NodeId) -> bool:
    """Return True if a live node's fault tolerance report does not list `node` as silent."""
    reports = (observed.reports.get(peer, NodeReport()) for peer in observed.live)
    return any(facts.tolerances is not None and node not in facts.silent for facts in reports)


def check_removal(views: Views, safety: DataSafety, node: NodeId) -> None:
    """Check that an unreachable node can be removed without losing data.

    Raises:
        LastCopy: The node has, or may have, the last copy of some data.
        Unavailable: The answer is not known yet.
    """
    record = views.node(node)
    if record is not None and not record.incarnation:
        return  # the node never started
    if volumes := safety.only_on(node):
        raise LastCopy(
            f"Removing node {node} would lose data in {format_volume_names(views, volumes)}, because the "
            "other nodes cannot rebuild it."
        )
    if safety.unknown:
        raise Unavailable(
            f"It is not yet known whether removing node {node} would lose data in "
            f"{format_volume_names(views, safety.unknown)}."
        )
    if safety.unread:
        raise LastCopy(
            f"Removing node {node} may lose data in {format_volume_names(views, safety.unread)}. The data "
            "is currently unavailable, so its location cannot be checked."
        )
