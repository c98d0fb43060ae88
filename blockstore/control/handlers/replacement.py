"""The handler for `ReplaceNodes`. It gathers the evidence on which `transactions/replacement.py` decides."""

from __future__ import annotations

from collections.abc import Iterable

import trio

from blockstore import config
from blockstore.codec.files.control_record import AuditRecord, NodeRecord
from blockstore.codec.messages import DiskDependents, FetchNodeDependents, Ping, ReplaceNodes, WireMessage
from blockstore.control.handlers.context import CallContext, Response
from blockstore.control.handlers.nodes import describe_accepted_loss, join_node, removal_event
from blockstore.control.health.disk_loss import DiskLoss, assess_loss, single_out_nodes
from blockstore.control.transactions import replacement
from blockstore.errors import BlockStoreError, InvalidRequest, NotLeader, Unavailable
from blockstore.ids import NodeId
from blockstore.runtime.interfaces import IncomingCall


async def replace_nodes(context: CallContext, call: IncomingCall, message: ReplaceNodes) -> Response:
    """Remove dead nodes and add a new one atomically. Only the leader hears enough to decide."""
    replica, views = context.replica, context.replica.views
    await replica.catch_up(call.deadline)
    old = replacement.find_replaced(views, message.replaces)
    if not old:  # This is a retry, or a further node of the new machine.
        return await join_node(context, call, message)
    replacement.check_request(views, call.peer, message, old)
    _check_dead(context, old, ())
    nodes = tuple(record.node for record in old)
    responding = await _query_nodes(context, nodes, Ping())
    _check_dead(context, old, responding)
    disks_revision = views.state.folder_modified("disk/")
    started = tuple(record.node for record in old if record.incarnation)  # The others hold no data.
    responses = await _query_nodes(context, views.owner_counts(), FetchNodeDependents(started))
    answers = {node: answer for node, answer in responses.items() if isinstance(answer, DiskDependents)}

    def approve() -> dict[NodeId, AuditRecord]:
        current = replacement.find_replaced(views, nodes)
        if current != old or views.state.folder_modified("disk/") != disks_revision:
            raise Unavailable("The cluster's nodes or disks changed during the checks.").with_remedy(
                "Try again."
            )
        replacement.check_request(views, call.peer, message, old)
        _check_dead(context, old, ())
        where = single_out_nodes(context.observer.observed().safety(views).locations, started)
        loss = assess_loss(views, where, answers) if started else DiskLoss()
        how = f"was replaced with node {views.next_id('node')}"
        if message.accept_loss:
            how += describe_accepted_loss(views, loss.losing | loss.unknown)
        else:
            replacement.check_no_loss(views, nodes, loss)
        return {record.node: removal_event(context, call, "node-replaced", record, how) for record in old}

    response = await join_node(context, call, message, approve)
    if replacement.find_replaced(views, nodes):
        raise InvalidRequest(
            f"This node directory has already joined without replacing {replacement.describe_nodes(nodes)}. "
            "Repeat the command that was interrupted, with its original options."
        )
    return response


def _check_dead(context: CallContext, old: Iterable[NodeRecord], responding: Iterable[NodeId]) -> None:
    """Raise an error if any node hears one of the old nodes, or heard it recently."""
    observer = context.observer
    if not context.replica.raft.is_leader:
        raise NotLeader(context.replica.leader)
    observer.check_all_report()
    running = observer.observed().live.union(responding)
    for record in sorted(old, key=lambda record: record.node not in running):
        seconds = observer.missed_seconds(record.node)
        replacement.check_dead(record, is_running=record.node in running, silent_seconds=seconds)


async def _query_nodes(
    context: CallContext, nodes: Iterable[NodeId], message: WireMessage
) -> dict[NodeId, object]:
    """Send a request to the nodes concurrently, and return the responses that arrive."""
    responses: dict[NodeId, object] = {}
    deadline = context.clock.now() + config.ATTEMPT_SECONDS

    async def ask(node: NodeId) -> None:
        if (address := context.replica.address_of(node)) is None:
            return
        try:
            response = await context.network.channel(address).call(message, (), deadline)
        except BlockStoreError:
            return
        response.payload.release()
        responses[node] = response.message

    async with trio.open_nursery() as nursery:
        for node in sorted(nodes):
            nursery.start_soon(ask, node)
    return responses
