"""Handlers for requests about webhooks. Each first catches up with the leader."""

from __future__ import annotations

from functools import partial

from blockstore.codec.messages import FetchWebhooks, Ok, ReportDelivery, SetWebhook
from blockstore.control.handlers.context import CallContext, Response
from blockstore.control.handlers.submit import audit_event, submit_change
from blockstore.runtime.interfaces import IncomingCall
lazy from blockstore.control.transactions import webhooks


async def fetch(context: CallContext, call: IncomingCall, message: FetchWebhooks) -> Response:
    await context.replica.catch_up(call.deadline)
    return webhooks.list_webhooks(context.replica.views, shows_origins=call.peer.role == "admin"), ()


async def change(context: CallContext, call: IncomingCall, message: SetWebhook) -> Response:
    """Add, replace or remove a webhook. The audit trail gets no part of its URL."""
    await context.replica.catch_up(call.deadline)
    detail = f"set for the volumes {message.target.volumes!r}" if message.target else "removed"
    event = audit_event(context, call, "webhook", subject=message.name, detail=detail)
    build = partial(webhooks.set_webhook, context.replica.views, message)
    await submit_change(context, call, message.request, build, event)
    return Ok(), ()


async def record_delivery(context: CallContext, call: IncomingCall, message: ReportDelivery) -> Response:
    """Store a report. An overflow also enters the audit trail and the cluster's events."""
    await context.replica.catch_up(call.deadline)
    views, event = context.replica.views, None
    if message.overflowed_log and (volume := views.volume(message.volume)):
        event = audit_event(context, call, "webhook-overflow", volume=volume.name, subject=message.webhook)
    build = partial(webhooks.record_delivery, views, message, context.clock.wall())
    if await submit_change(context, call, message.request, build, event) and event:
        context.observer.event(
            "webhook-overflow",
            f"Webhook {event.subject!r} has missed changes of {event.volume!r}. It receives what was written "
            "since then, but not the deletions.",
        )
    return Ok(), ()
