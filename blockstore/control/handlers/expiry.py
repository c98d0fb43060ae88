"""Handlers for requests that read or change the expiry record of a bucket.

Each handler first catches up, because a stale replica could vouch for rules that are no longer confirmed, or
find nothing to change.
"""

from __future__ import annotations

from blockstore.codec.messages import ChangeExpiry, ExpiryStates, FetchExpiry, Ok, RecordExpiryRun
from blockstore.control.handlers.context import CallContext, Response
from blockstore.control.handlers.submit import audit_event, submit_change
from blockstore.control.transactions import expiry_records
from blockstore.runtime.interfaces import IncomingCall


async def fetch_states(context: CallContext, call: IncomingCall, message: FetchExpiry) -> Response:
    """Respond with the current expiry state of one bucket or of all."""
    await context.replica.catch_up(call.deadline)
    return ExpiryStates(expiry_records.list_states(context.replica.views, message.volume)), ()


async def change_record(context: CallContext, call: IncomingCall, message: ChangeExpiry) -> Response:
    """Apply an action to a bucket's expiry record. A confirmation enters the audit trail."""
    await context.replica.catch_up(call.deadline)
    views = context.replica.views
    now = context.observer.observed().cluster_time(views)
    event = None
    if message.action == "confirm" and (bucket := views.volume(message.volume)) is not None:
        event = audit_event(
            context, call, "expiry-confirmed", volume=bucket.name, access_key=message.access_key
        )
    await submit_change(
        context, call, message.request, lambda: expiry_records.change_record(views, message, now), event
    )
    return Ok(), ()


async def record_run(context: CallContext, call: IncomingCall, message: RecordExpiryRun) -> Response:
    """Store the result of a pass."""
    await context.replica.catch_up(call.deadline)
    views = context.replica.views
    await submit_change(context, call, message.request, lambda: expiry_records.record_run(views, message))
    return Ok(), ()
