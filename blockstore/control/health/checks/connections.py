"""The health check for nodes that refuse clients at their connection limit."""

from __future__ import annotations

from collections.abc import Iterator

from blockstore.control.health.findings import Concern, Finding, HealthCode
from blockstore.ids import NodeId

CONNECTION_LIMIT = HealthCode("connection-limit", "node", Concern.NETWORK)


def check_connection_limit(node: NodeId, reached: tuple[int, bool] | None) -> Iterator[Finding]:
    """Yield a finding if the node has reached a limit, given with whether memory determines it."""
    if reached is None:
        return
    limit, is_memory_bound = reached
    setting = "`--memory`" if is_memory_bound else "limit on open files (`LimitNOFILE` or `ulimit -n`)"
    yield CONNECTION_LIMIT.finding(
        node,
        severity="warning",
        what=f"Node {node} has refused clients at its limit of {limit:,} client connections.",
        impact="Further clients cannot read or write through the node. Peers and administration still work.",
        recovery="Clients retry, and the node closes connections that are idle for a minute.",
        action=f"Run fewer clients, or restart the node with a higher {setting}.",
    )
