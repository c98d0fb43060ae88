"""Grouping of a status by machine, for the command line and the web UI."""

from __future__ import annotations

from dataclasses import dataclass

from blockstore.codec.messages import NodeStatus, Status
from blockstore.control.state.views import machine_name
from blockstore.formatting import format_nodes
from blockstore.ids import NodeId


@dataclass(frozen=True, slots=True)
class MachineGroup:
    """The nodes of one machine. An unnamed node is a group of its own with an empty name."""

    name: str
    nodes: tuple[NodeStatus, ...]

    @property
    def ids(self) -> tuple[NodeId, ...]:
        return tuple(node.node for node in self.nodes)

    @property
    def is_live(self) -> bool:
        """Whether all of its nodes are online."""
        return all(node.live for node in self.nodes)

    @property
    def zones(self) -> list[str]:
        """The zones of its nodes, normally at most one."""
        return sorted({"/".join(node.zone) for node in self.nodes if node.zone})

    def describe_liveness(self) -> str:
        """Return "live", "offline", or the nodes that are offline, such as "node 3 offline"."""
        offline = [node.node for node in self.nodes if not node.live]
        if len(offline) == len(self.nodes):
            return "offline"
        return f"{format_nodes(offline)} offline" if offline else "live"

    def describe_drains(self) -> list[str]:
        """Return a phrase for each state other than active, such as "node 3 leaving"."""
        return [
            f"{format_nodes([node.node for node in self.nodes if node.state == state])} {state}"
            for state in sorted({node.state for node in self.nodes} - {"active"})
        ]


def all_machines(status: Status) -> list[MachineGroup]:
    """Return every machine, ordered by its first node."""
    by_name: dict[str, list[NodeStatus]] = {}
    for node in status.nodes:
        by_name.setdefault(machine_name(node.node, node.machine), []).append(node)
    return [MachineGroup(nodes[0].machine, tuple(nodes)) for nodes in by_name.values()]


def machine_groups(status: Status) -> list[MachineGroup]:
    """Return every machine, or nothing if there is only one or each has one node."""
    machines = all_machines(status)
    return machines if 1 < len(machines) < len(status.nodes) else []
