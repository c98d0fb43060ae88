"""Requests sent directly to nodes: node info, reachability diagnosis and broadcasts."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from blockstore.client.cluster import ClusterSession
from blockstore.codec.messages import FetchVitals, Vitals
from blockstore.codec.wire.general_messages import Request, check_response
from blockstore.config import ATTEMPT_SECONDS, RECONNECT_SECONDS_MIN
from blockstore.errors import BlockStoreError, PermissionDenied, WrongNode
from blockstore.ids import NodeId
from blockstore.public import public
from blockstore.runtime.interfaces import RpcResponse, host_port

DISK_CHECK_SECONDS = 6.0
"""The wait for a node that checks its disks, which gives up after 4 s."""


@public("blockstore")
@dataclass(frozen=True, slots=True)
class NodeVitals:
    """A node's report about itself, as returned by `Store.vitals`.

    Attributes:
        told: The report, which includes the node's release, clock and metrics address.
        ahead_seconds: How far the node's clock is ahead of the client's. The measurement error is at most the
            round-trip time of the request.
    """

    told: Vitals
    ahead_seconds: float


async def fetch_node_info(
    cluster: ClusterSession, wall: Callable[[], float], deadline: float, *, check_disks: bool = False
) -> list[NodeVitals]:
    """Return the reports of the nodes that respond within one attempt, sorted by node ID."""
    wait = DISK_CHECK_SECONDS if check_disks else ATTEMPT_SECONDS
    responses, _ = await query_all_nodes(cluster, FetchVitals(check_disks), deadline, wall, wait)
    nodes = [NodeVitals(report, report.wall - when) for report, when in responses]
    return sorted(nodes, key=lambda node: node.told.node)


async def diagnose_unreachable(cluster: ClusterSession, node: NodeId, deadline: float) -> str:
    """Probe a node's address and return a message that explains why the node is not participating."""
    await cluster.retry(lambda: cluster.fetch_view("", deadline), deadline)
    address = cluster.find_address(node)
    if address is None:
        return f"The address of node {node} is unknown."
    endpoint, until = (
        host_port(address.host, address.port),
        min(deadline, cluster.caller.now() + ATTEMPT_SECONDS),
    )
    try:
        response = await cluster.caller.call(address, FetchVitals(), (), until)
    except (PermissionDenied, WrongNode) as error:
        return (
            f"The other nodes reject the daemon at {endpoint}. {error} If that daemon is node {node}, stop "
            "it, restore its original node.pem, and start it again."
        )
    except BlockStoreError as error:
        return f"No daemon responds at {endpoint}: {error}"
    response.payload.release()
    return (
        f"The daemon responds at {endpoint}, but the other nodes receive no messages from it. Check the "
        "daemon's log."
    )


async def query_all_nodes[T](
    cluster: ClusterSession,
    message: Request[T],
    deadline: float,
    wall: Callable[[], float],
    wait_seconds: float = ATTEMPT_SECONDS,
) -> tuple[list[tuple[T, float]], list[NodeId]]:
    """Send a request to all live nodes concurrently and wait for the duration of one attempt.

    Returns:
        The responses, each with the wall-clock midpoint of its round trip, and the nodes that did not
        respond.

    Raises:
        Unavailable: No node provided the list of nodes by the deadline.
        PermissionDenied: A node refused the request, and no node accepted it.
    """
    caller = cluster.caller
    view = await cluster.retry(lambda: cluster.fetch_view("", deadline), deadline)
    until = min(deadline, caller.now() + wait_seconds)
    responses: list[tuple[T, float]] = []
    unreachable = [node.node for node in view.nodes if node.live]
    while unreachable:
        targets, unreachable, began = unreachable, list[NodeId](), wall()
        flight, refusals = caller.call_group(), list[PermissionDenied]()
        try:
            pending = set[NodeId]()
            for node in targets:
                address = cluster.find_address(node)
                if address is not None:  # Otherwise the node has been removed.
                    flight.start(node, address, message, (), until)
                    pending.add(node)
            while pending and (completed := await flight.next(until)) is not None:
                node, outcome = completed
                pending.discard(node)
                if isinstance(outcome, RpcResponse):
                    outcome.payload.release()
                    responses.append((check_response(message, outcome.message), (began + wall()) / 2))
                else:
                    unreachable.append(node)
                    refusals += [outcome] if isinstance(outcome, PermissionDenied) else []
            unreachable += pending
        finally:
            flight.abandon()
        if refusals and not responses:
            raise refusals[0]
        if caller.now() + RECONNECT_SECONDS_MIN >= until:
            break
        if unreachable:  # A connection may have just broken, or a node may have just started.
            await caller.sleep(RECONNECT_SECONDS_MIN)
    return responses, sorted(unreachable)
