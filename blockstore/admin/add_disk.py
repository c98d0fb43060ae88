"""The client side of adding a disk to a running node."""

from __future__ import annotations

from typing import TypeVar

from blockstore.admin.node_requests import call_node, fetch_node_address
from blockstore.client.cluster import ClusterSession, may_retry
from blockstore.client.timeouts import TimeLimit, seconds
from blockstore.codec.feature_level import LEVEL_WITH_DISK_CLASSES, LEVEL_WITH_FILE_SYSTEMS
from blockstore.codec.messages import AddDisk, CheckDisk, DiskAdded, FetchView
from blockstore.codec.wire.general_messages import Request, check_fields
from blockstore.errors import BlockStoreError, InvalidRequest, Unavailable
from blockstore.placement.policy import normalize_class

T = TypeVar("T")


async def add_disk(
    cluster: ClusterSession, node: int, directory: str, disk_class: str, timeout: TimeLimit
) -> DiskAdded:
    """Add `directory` as a disk of a running node, retrying until the timeout."""
    message = AddDisk(directory, disk_class)
    check_fields(message)
    if normalize_class(disk_class):
        await cluster.require_level(LEVEL_WITH_DISK_CLASSES, "disk classes", timeout)
    added = await _request(cluster, node, message, 1, timeout)
    if added is None:
        raise InvalidRequest(
            f"Node {node} runs a release that does not support adding disks. Upgrade the node first."
        )
    return added


async def check_disk(cluster: ClusterSession, node: int, directory: str, timeout: TimeLimit) -> list[str]:
    """Return the node's warnings about `directory` as a new disk. A node of an older release has none."""
    checked = await _request(cluster, node, CheckDisk(directory), LEVEL_WITH_FILE_SYSTEMS, timeout)
    return [] if checked is None else list(checked.warnings)


async def _request(
    cluster: ClusterSession, node: int, message: Request[T], level: int, timeout: TimeLimit
) -> T | None:
    """Return the node's response, or None without sending the request if the node reports a lower level."""
    deadline = cluster.caller.now() + seconds(timeout)
    check_fields(message)

    async def attempt() -> T | None:
        """Check that the node supports the request, then send it."""
        address = await fetch_node_address(cluster, node, deadline)
        if (await call_node(cluster, address, FetchView(), deadline)).own_level < level:
            return None
        return await call_node(cluster, address, message, deadline)

    try:
        return await cluster.retry(attempt, deadline)
    except BlockStoreError as error:
        if not may_retry(error):
            raise
        raise Unavailable(f"Node {node} did not respond in time: {str(error).rstrip('.')}.").with_remedy(
            "Add the same disk again to finish the operation."
        ) from error
