"""The decision whether all nodes of a machine can be stopped together.

It is not enough that each node could stop alone: two of them may hold two fragments of one chunk, or two
votes. The machine must therefore pass the checks of each node, and the same checks for its nodes as a group.
Unlike a single node, a machine must also leave enough failure domains for writes.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from blockstore.codec.messages import MachineStatus
from blockstore.control.health.observation import ClusterObservation
from blockstore.control.health.safety import DataSafety
from blockstore.control.health.summary import format_volume_names
from blockstore.control.health.write_outage import WriteRequirements
from blockstore.control.state.views import Views
from blockstore.ids import NodeId


def machine_statuses(
    views: Views, observed: ClusterObservation, safety: DataSafety, node_reasons: Mapping[NodeId, str]
) -> Iterator[MachineStatus]:
    """Yield the status of each named machine. `node_reasons` holds the `why_not_stop` of every node."""
    unnamed = {node.host_id: node.node for node in views.nodes() if node.host_id and not node.machine}
    writes = WriteRequirements(views, safety)
    for name in sorted({node.machine for node in views.nodes() if node.machine}):
        nodes = views.machines()[name]
        reason = (
            _why_not_together(views, observed, safety, nodes)
            or _why_not_alone(nodes, node_reasons)
            or _why_incomplete(views, name, unnamed)
        )
        if not reason and (outage := writes.describe_outage(nodes)):
            yield MachineStatus(name, nodes, False, outage, stops_only_writes=True)
        else:
            yield MachineStatus(name, nodes, not reason, reason)


def _why_not_alone(nodes: tuple[NodeId, ...], node_reasons: Mapping[NodeId, str]) -> str:
    """Return why one of the nodes must not stop even alone, or ""."""
    return next((f"for node {node}, {node_reasons[node]}" for node in nodes if node_reasons[node]), "")


def _why_incomplete(views: Views, name: str, unnamed: Mapping[str, NodeId]) -> str:
    """Return why the name may not cover all nodes that would stop, or "". `unnamed` is keyed by host ID."""
    for record in map(views.node, views.machines()[name]):
        if record is not None and (node := unnamed.get(record.host_id)):
            return (
                f"node {node} runs on the same host but has no machine name, so run `blockstore node "
                f"set-machine {node} {name}` first"
            )
    return ""


def _why_not_together(
    views: Views, observed: ClusterObservation, safety: DataSafety, nodes: tuple[NodeId, ...]
) -> str:
    """Return why a machine's nodes must not stop together even if each of them could stop alone, or ""."""
    stopping = observed.live.intersection(nodes)
    if len(stopping) < 2:
        return ""
    n_voters, n_left = len(observed.voters), len(observed.voters & observed.live - stopping)
    if observed.voters & stopping and 2 * n_left <= n_voters:
        return (
            f"the control plane would have {n_left} of {n_voters} voters, but needs {n_voters // 2 + 1} for "
            "a quorum"
        )
    for first, second in sorted(observed.cut):
        if stopping.isdisjoint((first, second)):
            return f"nodes {first} and {second} cannot reach each other, and may depend on this machine"
    if needing := safety.volumes_needing_machine(nodes[0]):
        return f"{format_volume_names(views, needing)} would be unreadable"
    if outdated := safety.outdated_for_machines:
        return (
            f"the redundancy of {format_volume_names(views, outdated)} is not known yet (try again in a "
            "moment)"
        )
    return ""
