"""The client's own check of the cluster's verdict that a node or machine can be stopped safely.

The nodes do not notice a blocked data port if it was blocked seconds ago, or if it is blocked only for
clients. Nor do they notice that an idle disk hangs.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from msgspec.structs import replace

from blockstore.admin.node_info import NodeVitals
from blockstore.codec.messages import MachineStatus, NodeStatus, Status
from blockstore.control.health.port_stop_rule import why_ports_forbid_stop
from blockstore.errors import NotFound


def confirm_stop(
    node: NodeStatus, nodes: Iterable[NodeStatus], responses: Collection[NodeVitals]
) -> NodeStatus:
    """Return `node`, marked as unsafe to stop if another live node is missing from `responses`."""
    responded = {response.told.node for response in responses}
    blocked = [peer.node for peer in nodes if peer.live and peer.node not in responded]
    if reason := why_ports_forbid_stop(node.node, blocked):
        return replace(node, may_stop=False, why_not_stop=f"{reason} from this machine")
    if reason := _describe_hung_disk(responses, (node.node,)):
        return replace(node, may_stop=False, why_not_stop=reason)
    return node


def _describe_hung_disk(responses: Iterable[NodeVitals], stopping: Collection[int]) -> str:
    """Name a hung disk of a node that would remain, or return ""."""
    remaining = (response.told for response in responses if response.told.node not in stopping)
    return next(
        (f"writes to {told.hung_disk} of node {told.node} hang" for told in remaining if told.hung_disk), ""
    )


def describe_stop_warning(node: int, stop_warning: str) -> str:
    """Return a node's `stop_warning` as a sentence."""
    return f"Warning: while node {node} is stopped, {stop_warning}."


def find_machine(status: Status, name: str) -> MachineStatus:
    """Return the status of a named machine, or raise NotFound."""
    for machine in status.machines:
        if machine.name == name:
            return machine
    raise NotFound(f"machine {name!r}", "machine", name)


def confirm_machine_stop(
    machine: MachineStatus, nodes: Iterable[NodeStatus], responses: Collection[NodeVitals]
) -> MachineStatus:
    """Return `machine`, marked as unsafe to stop if a live node elsewhere is missing from `responses`."""
    skipped = {*machine.nodes, *(response.told.node for response in responses)}
    blocked = [peer.node for peer in nodes if peer.live and peer.node not in skipped]
    if reason := why_ports_forbid_stop(machine.nodes[0], blocked):
        return replace(machine, may_stop=False, why_not_stop=f"{reason} from this client")
    if reason := _describe_hung_disk(responses, machine.nodes):
        return replace(machine, may_stop=False, why_not_stop=reason)
    return machine
