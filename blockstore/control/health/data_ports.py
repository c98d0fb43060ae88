"""Detection of nodes whose heartbeats arrive while their data port is unreachable.

Heartbeats travel on the bus port, so such a node counts as live: it votes, it can be given volumes, and its
fragments count. Yet it serves none of them. Each node therefore probes the data ports of the others
(`daemon/port_probe.py`) and reports the failures in its heartbeats (`NodeReport.unreachable`).
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping

from blockstore.codec.messages import Fact
from blockstore.control.health.links import Link, link
from blockstore.control.health.port_stop_rule import list_nodes
from blockstore.control.health.safety import NodeReport
from blockstore.control.state.views import Views
from blockstore.ids import NodeId
from blockstore.runtime.interfaces import host_port

FAILING_SECONDS_MIN = 3.0
"""Probes must fail for this long. It exceeds the timeout of a probe, so one lost probe is never reported."""


class ProbeHistory:
    """The nodes whose data ports have failed every recent probe of this node."""

    def __init__(self) -> None:
        self._failing_since: dict[NodeId, float] = {}
        self._unreachable: set[NodeId] = set()

    @property
    def unreachable(self) -> tuple[NodeId, ...]:
        """The nodes whose data port has failed probes for long enough, in order of ID."""
        return tuple(sorted(self._unreachable))

    @property
    def failing(self) -> list[NodeId]:
        """The nodes whose last probe failed, in order of ID."""
        return sorted(self._failing_since)

    @property
    def has_failures(self) -> bool:
        """Whether any node has a failed probe on record, even if it is not yet unreachable."""
        return bool(self._failing_since)

    def record_failure(self, node: NodeId, started: float, ended: float) -> None:
        """Record a failed probe, and mark the node unreachable once failures have persisted."""
        is_repeated = node in self._failing_since  # a pause of this process can make one probe very long
        if ended - self._failing_since.setdefault(node, started) >= FAILING_SECONDS_MIN and is_repeated:
            self._unreachable.add(node)

    def forget(self, node: NodeId) -> None:
        """Clear the node's probe failures and its unreachable mark."""
        self._failing_since.pop(node, None)
        self._unreachable.discard(node)

    def retain(self, nodes: Collection[NodeId]) -> None:
        """Forget the failures of all other nodes."""
        for node in self._failing_since.keys() - set(nodes):
            self.forget(node)


def find_blocked_ports(
    live: Collection[NodeId], reports: Mapping[NodeId, NodeReport], cut: Collection[Link]
) -> dict[NodeId, list[NodeId]]:
    """Map each live node with an unreachable data port to the nodes that report it.

    Links in `cut` are skipped: both ends know about those and work around them (`links.py`).
    """
    blocked: dict[NodeId, list[NodeId]] = {}
    for reporter in sorted(node for node in live if node in reports):
        for node in reports[reporter].unreachable:
            if node in live and link(reporter, node) not in cut:
                blocked.setdefault(node, []).append(reporter)
    return blocked


def check_data_ports(views: Views, blocked: Mapping[NodeId, Collection[NodeId]]) -> Iterator[Fact]:
    """Yield a health finding for each node whose data port is unreachable."""
    for record in views.nodes():
        if record.node in blocked:
            yield Fact(
                "port-unreachable",
                "warning",
                f"Node {record.node} sends heartbeats, but its data port is unreachable from "
                f"{list_nodes(blocked[record.node])}.",
                0.0,
                "No data is lost, but the data on this node and the volumes that it serves may be "
                "unavailable. Do not stop any other node.",
                "The port is probed continuously.",
                f"Check the firewall and the route to {host_port(record.host, record.port)}, or stop node "
                f"{record.node} so that the others take over its volumes.",
                subject=str(record.node),
            )
