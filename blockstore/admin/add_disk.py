"""The client side of adding a disk to a running node."""

from __future__ import annotations

from blockstore.admin.node_requests import call_node, fetch_node_address
from blockstore.client.cluster import ClusterSession, may_retry
from blockstore.client.timeouts import TimeLimit, seconds
from blockstore.codec.messages import AddDisk, CheckDisk, DiskAdded
from blockstore.codec.wire.general_messages import Request, check_fields
from blockstore.errors import BlockStoreError, Unavailable


async def add_disk(
    cluster: ClusterSession, node: int, directory: str, disk_class: str, timeout: TimeLimit
) -> DiskAdded:
    """Add `directory` as a disk of a running node, retrying until the timeout."""
    return await _request(cluster, node, AddDisk(directory, disk_class), timeout)


async def check_disk(cluster: ClusterSession, node: int, directory: str, timeout: TimeLimit) -> list[str]:
    """Return the node's warnings about `directory` as a new disk."""
    return list((await _request(cluster, node, CheckDisk(directory), timeout)).warnings)


async def _request[T](cluster: ClusterSession, node: int, message: Request[T], timeout: TimeLimit) -> T:
    """Send the request to one node, retrying until the timeout."""
    deadline = cluster.caller.now() + seconds(timeout)
    check_fields(message)

    async def attempt() -> T:
        return await call_node(cluster, await fetch_node_address(cluster, node, deadline), message, deadline)

    try:
        return await cluster.retry(attempt, deadline)
    except BlockStoreError as error:
        if not may_retry(error):
            raise
        raise Unavailable(f"Node {node} did not respond in time: {str(error).rstrip('.')}.").with_remedy(
            "Add the same disk again to finish the operation."
        ) from error
