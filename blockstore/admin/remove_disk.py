"""The client side of removing a disk from a running node."""

from __future__ import annotations

import os

from blockstore.admin.node_requests import call_node, fetch_node_address
from blockstore.client.cluster import ClusterSession, may_retry
from blockstore.client.timeouts import TimeLimit, seconds
from blockstore.codec.wire.disk_messages import DiskRemoval, RemoveDisk
from blockstore.codec.wire.general_messages import check_fields
from blockstore.errors import BlockStoreError, LastCopy, NotFound, Unavailable
from blockstore.ids import DiskId

DiskName = int | str | os.PathLike[str]
"""A disk's ID, or its directory on the node's machine."""


async def request_removal(
    cluster: ClusterSession,
    action: str,
    node: int,
    disk: DiskName,
    timeout: TimeLimit,
    *,
    accept_loss: bool = False,
) -> DiskRemoval:
    """Send a `RemoveDisk` request to the disk's node, retrying until the timeout."""
    deadline = cluster.caller.now() + seconds(timeout)
    if isinstance(disk, str | os.PathLike):  # A retry could not find the directory of a removed disk.
        plan = await _send(cluster, node, RemoveDisk("find", DiskId(0), os.fspath(disk)), deadline)
        disk = plan.disk
    return await _send(cluster, node, RemoveDisk(action, DiskId(disk), "", accept_loss), deadline)


async def _send(cluster: ClusterSession, node: int, message: RemoveDisk, deadline: float) -> DiskRemoval:
    check_fields(message)

    async def attempt() -> DiskRemoval:
        address = await fetch_node_address(cluster, node, deadline)
        return await call_node(cluster, address, message, deadline)

    try:
        return await cluster.retry(attempt, deadline)
    except LastCopy as error:
        error.next_step = "Mount the disk again if possible. If it is dead, pass `--accept-loss`."
        raise
    except NotFound as error:
        error.next_step = (
            "Run `blockstore node list` for the nodes, and `blockstore node show NUMBER` for a node's disks."
        )
        raise
    except BlockStoreError as error:
        if not may_retry(error):
            raise
        raise Unavailable(
            f"The request to node {node} did not succeed in time, and can be repeated. Cause: {error}"
        ) from error
