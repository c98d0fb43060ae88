"""The client's own check of the cluster's verdict that a node or machine can be stopped safely.

The nodes do not notice a blocked data port if it was blocked seconds ago, if the firewall keeps their
established connections, if it blocks only clients, or if they are below feature level 5.
"""

from __future__ import annotations

from collections.abc import Iterable

from msgspec.structs import replace

from blockstore.api.admin.node_info import NodeVitals
from blockstore.codec.messages import MachineStatus, NodeStatus, Status
from blockstore.control.health.port_stop_rule import why_ports_forbid_stop
from blockstore.errors import NotFound


def confirm_stop(
    node: NodeStatus, nodes: Iterable[NodeStatus], responses: Iterable[NodeVitals]
) -> NodeStatus:
    """Return `node`, marked as unsafe to stop if another live node is missing from `responses`."""
    responded = {response.told.node for response in responses}
    blocked = [peer.node for peer in nodes if peer.live and peer.node not in responded]
    if reason := why_ports_forbid_stop(node.node, blocked):
        return replace(node, may_stop=False, why_not_stop=f"{reason} from this machine")
    return node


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
    machine: MachineStatus, nodes: Iterable[NodeStatus], responses: Iterable[NodeVitals]
) -> MachineStatus:
    """Return `machine`, marked as unsafe to stop if a live node elsewhere is missing from `responses`."""
    skipped = {*machine.nodes, *(response.told.node for response in responses)}
    blocked = [peer.node for peer in nodes if peer.live and peer.node not in skipped]
    if reason := why_ports_forbid_stop(machine.nodes[0], blocked):
        return replace(machine, may_stop=False, why_not_stop=f"{reason} from this client")
    return machine
