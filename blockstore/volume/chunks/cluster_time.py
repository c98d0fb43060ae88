"""A reading of the nodes' clocks, for an owner that is about to let something expire (decision 0062)."""

from __future__ import annotations

from blockstore.chunk.cluster_clocks import fetch_majority_time
from blockstore.config import ATTEMPT_SECONDS
from blockstore.volume.chunks.node_services import OwnerServices


async def fetch_cluster_time(services: OwnerServices) -> float | None:
    """Return a Unix time that a majority of the machines has reached, or None if too few responded."""
    machines = {node.node: node.machine for node in services.control.views.nodes()}
    peers = (node for node in machines if node != services.me and services.control.may_live(node))
    addresses = {node: address for node in peers if (address := services.nodes.address_of_node(node))}
    deadline = services.caller.now() + ATTEMPT_SECONDS
    own = {services.me: services.clock.wall()}
    return await fetch_majority_time(services.caller, machines, addresses, own, deadline)
