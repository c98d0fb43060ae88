"""Detection of nodes whose heartbeats arrive while their data port is unreachable.

Heartbeats travel on the bus port, so such a node counts as live. Each node therefore probes the data ports of
the others (`daemon/port_probe.py`) and reports the failures in its heartbeats (`NodeReport.unreachable`). One
report is enough for a finding. If most nodes agree, the node is also evicted (`control/health/eviction.py`).
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping

from blockstore.control.health.findings import Concern, Finding, HealthCode
from blockstore.control.health.links import Link, link
from blockstore.control.health.port_stop_rule import list_nodes
from blockstore.control.health.safety import NodeReport
from blockstore.control.state.views import Views
from blockstore.ids import NodeId
from blockstore.runtime.interfaces import host_port

PORT_UNREACHABLE = HealthCode(
    "port-unreachable",
    "node",
    Concern.NETWORK,
    headline="The data port of node {} is unreachable.",
    remedy="Check the firewall.",
    blocks_reads=True,
)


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


def check_data_ports(views: Views, blocked: Mapping[NodeId, Collection[NodeId]]) -> Iterator[Finding]:
    """Yield a health finding for each node whose data port is unreachable."""
    for record in views.nodes():
        if record.node in blocked:
            yield PORT_UNREACHABLE.finding(
                record.node,
                severity="warning",
                what=f"Node {record.node} sends heartbeats, but its data port is unreachable from "
                f"{list_nodes(blocked[record.node])}.",
                impact="No data is lost, but the data on this node and the volumes that it serves may be "
                "unavailable. Do not stop any other node.",
                recovery="The port is probed continuously. The node is evicted if most of its peers cannot "
                "reach it.",
                action=f"Check the firewall and the route to {host_port(record.host, record.port)}, or stop "
                f"node {record.node} so that the others take over its volumes.",
            )
