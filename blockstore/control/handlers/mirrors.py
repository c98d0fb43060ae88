"""Handlers for requests that read or change peers and mirrors.

Each handler first catches up, because a stale replica could list a removed mirror or find nothing to change.
"""

from __future__ import annotations

from blockstore.codec.messages import (
    ChangeMirror,
    ChangePeer,
    FetchMirrors,
    FetchPeerAccess,
    Ok,
    RecordMirrorReport,
)
from blockstore.control.handlers.context import CallContext, Response
from blockstore.control.handlers.submit import audit_event, submit_change
from blockstore.control.transactions import mirror_records
from blockstore.runtime.interfaces import IncomingCall

MirrorRequest = FetchMirrors | FetchPeerAccess | ChangePeer | ChangeMirror | RecordMirrorReport


async def serve(context: CallContext, call: IncomingCall, message: MirrorRequest) -> Response:
    """Answer or apply a request. Changes of peers and mirrors enter the audit trail."""
    await context.replica.catch_up(call.deadline)
    views, now = context.replica.views, context.clock.wall()
    if isinstance(message, FetchMirrors):
        return mirror_records.list_mirrors(views, message.volume, now), ()
    if isinstance(message, FetchPeerAccess):
        return mirror_records.find_access(views, message.name), ()
    if isinstance(message, ChangePeer):
        detail = f"set to {message.address}" if message.address else "removed"
        event = audit_event(context, call, "peer", subject=message.name, detail=detail)
        await submit_change(
            context, call, message.request, lambda: mirror_records.change_peer(views, message), event
        )
    elif isinstance(message, ChangeMirror):
        volume = views.volume(message.volume)
        detail = f"set to {message.remote!r} at peer {message.peer!r}" if message.peer else "removed"
        event = audit_event(context, call, "mirror", volume=volume.name if volume else "", detail=detail)
        await submit_change(
            context, call, message.request, lambda: mirror_records.change_mirror(views, message, now), event
        )
    else:
        await submit_change(
            context, call, message.request, lambda: mirror_records.record_report(views, message)
        )
    return Ok(), ()
