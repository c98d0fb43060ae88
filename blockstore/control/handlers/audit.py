"""Handlers for requests that read the audit trail or configure the logging of deletions."""

from __future__ import annotations

from contextlib import suppress

from blockstore.codec.messages import DeleteLogging, FetchAuditTrail, FetchDeleteLogging, SetDeleteLogging
from blockstore.control.handlers.context import CallContext, Response
from blockstore.control.handlers.submit import audit_event, submit_change
from blockstore.control.state.audit_trail import find_page
from blockstore.control.state.scopes import find_scope
from blockstore.errors import BlockStoreError
from blockstore.runtime.interfaces import IncomingCall
lazy from blockstore.control.transactions import delete_logging

CATCH_UP_SECONDS_MAX = 1.0


async def fetch_trail(context: CallContext, call: IncomingCall, message: FetchAuditTrail) -> Response:
    """Respond with a page of the audit trail. Without a quorum, respond with what this node has."""
    if context.replica.leader:
        with suppress(BlockStoreError):
            await context.replica.catch_up(min(call.deadline, context.clock.now() + CATCH_UP_SECONDS_MAX))
    views = context.replica.views
    return find_page(views, message, find_scope(views, call.peer)), ()


async def set_delete_logging(context: CallContext, call: IncomingCall, message: SetDeleteLogging) -> Response:
    """Start or stop logging the deletions in a volume, and respond with a view that has the setting."""
    await context.replica.catch_up(call.deadline)  # a stale replica could find nothing to change
    event = audit_event(
        context, call, "delete-logging", volume=message.name, detail="on" if message.enabled else "off"
    )
    views = context.replica.views
    await submit_change(
        context, call, message.request, lambda: delete_logging.set_delete_logging(views, message), event
    )
    return context.view(message.name), ()


async def fetch_delete_logging(
    context: CallContext, call: IncomingCall, message: FetchDeleteLogging
) -> Response:
    """Respond with the volumes whose deletions are logged."""
    await context.replica.catch_up(call.deadline)
    return DeleteLogging(context.replica.views.delete_logging()), ()
