"""Requests that only one particular node can serve. The caller retries them."""

from __future__ import annotations

from blockstore.client.cluster import ClusterSession
from blockstore.codec.wire.general_messages import Request, check_response
from blockstore.errors import NotFound
from blockstore.ids import NodeId
from blockstore.runtime.deadlines import Attempt
from blockstore.runtime.interfaces import Address


async def fetch_node_address(cluster: ClusterSession, node: int, deadline: float) -> Address:
    """Return the node's current address, or raise NotFound if it is not a member."""
    await cluster.fetch_view("", deadline)
    address = cluster.find_address(NodeId(node))
    if address is None:
        raise NotFound(f"node {node}", "node", str(node))
    return address


async def call_node[T](
    cluster: ClusterSession, address: Address, message: Request[T], deadline: float | Attempt
) -> T:
    """Send a request once and return the response without its payload."""
    response = await cluster.caller.call(address, message, (), deadline)
    response.payload.release()
    return check_response(message, response.message)
