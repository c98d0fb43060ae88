"""Health findings for nodes that send heartbeats but cannot serve (`control/health/eviction.py`)."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from blockstore.codec.files.control_record import EvictionRecord, NodeRecord
from blockstore.control.health import impairments
from blockstore.control.health.eviction import ProbeVerdict, probation_seconds
from blockstore.control.health.findings import Concern, Finding, HealthCode, severity_at
from blockstore.control.health.impairments import CAUSES, DATA_CAUSES, evicted_nodes, first_cause
from blockstore.control.health.port_stop_rule import list_nodes
from blockstore.control.state.views import Views
from blockstore.ids import NodeId
from blockstore.runtime.interfaces import host_port

NODE_EVICTED = HealthCode("node-evicted", "node", Concern.NETWORK, headline="")
NODE_IMPAIRED = HealthCode(
    "node-impaired",
    "node",
    Concern.NETWORK,
    headline="Node {} sends heartbeats, but may be unable to serve.",
    remedy="Check its disks and network.",
    blocks_reads=True,
)

_CHECK_DISK = "Check the kernel log of {host}, and whether a file system there is frozen."
_ADVICE = {
    impairments.NO_DISK: "Mount the disk on {host} again.",
    impairments.HUNG_DISKS: _CHECK_DISK,
    impairments.HUNG_LOG: _CHECK_DISK,
    impairments.BLOCKED_PORT: "Check the firewall and the route to {data}.",
    impairments.LARGE_PACKETS: "Check that all interfaces, switches and tunnels to {host} use the same MTU.",
    impairments.NO_LEASE: "Check that the leader can reach {bus}, and that `control/` has free space.",
}
_REPORTED_ELSEWHERE = (impairments.NO_DISK, impairments.BLOCKED_PORT, impairments.NO_LEASE)
"""Causes with findings of their own: `disk-missing`, `port-unreachable`, and `link-cut` or `no-leader`."""


def find_impaired(views: Views, verdict: ProbeVerdict) -> dict[NodeId, dict[NodeId, str]]:
    """Map each node that fails some probes but is not evicted to the witnesses and the causes they report.

    A node that loses large packets also fails to probe all others, so its complaints are omitted.
    """
    impaired: dict[NodeId, dict[NodeId, str]] = {}
    unreliable = verdict.evictable
    for node in sorted(verdict.live.difference(evicted_nodes(views))):
        for witness, cause in verdict.complaints(node).items():
            if cause not in _REPORTED_ELSEWHERE and witness not in unreliable:
                impaired.setdefault(node, {})[witness] = cause
    return impaired


def find_unfit(views: Views, verdict: ProbeVerdict) -> frozenset[NodeId]:
    """Return the live nodes that could not be relied on if another node stopped."""
    return verdict.live.intersection(evicted_nodes(views)).union(find_impaired(views, verdict))


def check_evictions(views: Views, verdict: ProbeVerdict, margin: int | None) -> Iterator[Finding]:
    """Yield a finding for each live node that is evicted or fails probes."""
    for eviction in views.evictions():
        if eviction.cause and eviction.node in verdict.live and (node := views.node(eviction.node)):
            yield _node_evicted(views, node, eviction, margin, is_failing=node.node in verdict.doubted)
    for number, complaints in find_impaired(views, verdict).items():
        if node := views.node(number):
            cause = first_cause(complaints.values())
            yield NODE_IMPAIRED.finding(
                number,
                severity="warning",
                what=f"Node {number} fails the probes of {list_nodes(complaints)}: {CAUSES[cause]}.",
                impact="No data is lost, but the volumes that this node serves may be unavailable.",
                recovery="The node is evicted if most peers (at least two) agree and most nodes are healthy.",
                action=_advise(node, cause),
            )


def _node_evicted(
    views: Views, node: NodeRecord, eviction: EvictionRecord, margin: int | None, *, is_failing: bool
) -> Finding:
    affects_data, advice = eviction.cause in DATA_CAUSES, _advise(node, eviction.cause)
    remedy = f"Check node {node.node}: {CAUSES[eviction.cause]}."
    code = replace(NODE_EVICTED, remedy=remedy, blocks_reads=bool(views.volumes_of(node.node)))
    return code.finding(
        node.node,
        severity=severity_at(margin) if affects_data else "warning",
        what=f"Node {node.node} ({node.host}:{node.port}) was evicted because {CAUSES[eviction.cause]}.",
        since=eviction.since,
        impact=describe_ownership(views, node.node)
        + (" Its fragments do not count toward redundancy." if affects_data else ""),
        recovery="The node is readmitted once it has passed its probes for "
        f"{probation_seconds(eviction):.0f} s.",
        action=f"{advice} If the fault cannot be fixed soon, stop the node, and remove or replace it."
        if is_failing
        else f"The node passes its probes now, but the fault may return. {advice}",
    )


def describe_ownership(views: Views, node: NodeId) -> str:
    """Say whether the volumes of a node that should own none have moved."""
    if n_owned := len(views.volumes_of(node)):
        return (
            f"Node {node} still owns {n_owned} volume{'' if n_owned == 1 else 's'}, which may be unavailable."
        )
    return f"Other nodes serve the volumes of node {node}."


def _advise(node: NodeRecord, cause: str) -> str:
    data, bus = host_port(node.host, node.port), host_port(node.host, node.bus_port)
    return _ADVICE[cause].format(host=node.host, data=data, bus=bus)
