"""The clocks that date credentials, and the task that ends credentials and the overlaps of rotations."""

from __future__ import annotations

import logging
from statistics import median_high

import trio

from blockstore import config
from blockstore.codec.files.control_record import AuditRecord, Transaction
from blockstore.control.handlers.context import CallContext
from blockstore.control.state.audit_trail import with_events
from blockstore.control.state.terms import list_expiring
from blockstore.control.transactions import credential_rotation, credentials
from blockstore.errors import BlockStoreError, Unavailable
from blockstore.schedules.cluster_time import find_cluster_time

log = logging.getLogger("blockstore.control")

CLOCK_CHECK_SECONDS = 10.0
"""The longest sleep while something will end, so that a change of the wall clocks is noticed."""
RETRY_SECONDS = 0.25


def find_ending_time(context: CallContext) -> float | None:
    """Return the cluster time, or None if this node knows too few clocks."""
    machines = {node.node: node.machine for node in context.replica.views.nodes()}
    return find_cluster_time(machines, context.observer.read_clocks())


def find_starting_time(context: CallContext) -> float:
    """Return the time from which a lifetime counts: the median of the machines' clocks.

    The cluster time could be that of one slow clock, whose correction would then end the credential.

    Raises:
        NotLeader, Unavailable: This node knows too few clocks. The client repeats its request.
    """
    context.observer.check_all_report()
    if find_ending_time(context) is None:
        raise Unavailable("The clocks of most nodes are not known yet.")
    clocks = context.observer.read_clocks()
    members = (node for node in context.replica.views.nodes() if node.node in clocks)
    return median_high({node.machine or node.node: clocks[node.node] for node in members}.values())


async def end_what_is_due(context: CallContext) -> None:
    """End overlaps and credentials when their time has come, while this node is the leader."""
    replica, clock = context.replica, context.clock
    while True:
        revision, remaining = replica.revision, _find_remaining_seconds(context)
        if remaining is None:
            await replica.changed(revision, "credential/")
            continue
        if remaining <= 0 and replica.raft.is_leader and (ending := _build_ending(context)) is not None:
            try:
                await replica.submit(ending, clock.now() + config.ATTEMPT_SECONDS)
                continue
            except BlockStoreError as error:
                log.info("credential_end_retry why=%s", error)
        with trio.move_on_after(min(remaining, CLOCK_CHECK_SECONDS) if remaining > 0 else RETRY_SECONDS):
            await replica.changed(revision, "credential/")


def _find_remaining_seconds(context: CallContext) -> float | None:
    """Return the time until the next overlap or credential ends, or None if none will."""
    views, remaining = context.replica.views, []
    if (overlap_end := credential_rotation.next_overlap_end(views)) is not None:
        remaining.append(overlap_end - context.clock.wall())
    if expiring := list_expiring(views):
        now = find_ending_time(context)
        remaining.append(CLOCK_CHECK_SECONDS if now is None else expiring[0][1].ends - now)
    return min(remaining, default=None)


def _build_ending(context: CallContext) -> Transaction | None:
    replica, wall = context.replica, context.clock.wall()
    views, now = replica.views, find_ending_time(context)
    for record, terms in list_expiring(views)[:1]:
        if now is not None and terms.ends <= now:
            event = AuditRecord(wall, replica.me, "credential-expired", "", subject=record.name)
            return with_events(views, credentials.expire(views, record, replica.next_request()), [event])
    ending = credential_rotation.end_overlaps(views, wall, replica.next_request())
    return ending if ending.puts else None
