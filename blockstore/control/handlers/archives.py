"""Handlers for requests that list or change archives. Clients act on the answers, so they are never stale."""

from __future__ import annotations

from blockstore.codec.messages import (
    Archives,
    ChangeArchive,
    ListArchives,
    Ok,
    RecordArchiveCheck,
    SetArchiveAccess,
)
from blockstore.control.handlers.context import CallContext, Response
from blockstore.control.handlers.submit import audit_event, submit_change
from blockstore.control.transactions import archive_watch
from blockstore.control.transactions.archives import change_archive
from blockstore.runtime.interfaces import IncomingCall

_AUDITED = {
    "begin": "begun",
    "commit": "completed, and the volume was deleted",
    "attach": "attached",
    "open": "recalled",
    "forget": "forgotten",
}


async def list_archives(context: CallContext, call: IncomingCall, message: ListArchives) -> Response:
    """Respond with all archives."""
    await context.replica.catch_up(call.deadline)
    return Archives(context.replica.views.archives()), ()


async def change(context: CallContext, call: IncomingCall, message: ChangeArchive) -> Response:
    """Apply an action, and respond with the archive's record."""
    await context.replica.catch_up(call.deadline)
    views, name = context.replica.views, message.archive.name
    event = None
    if (detail := _AUDITED.get(message.action)) is not None:
        event = audit_event(
            context, call, "archive", volume=name, subject=message.archive.repository, detail=detail,
            access_key=message.access_key,
        )  # fmt: skip
    await submit_change(
        context,
        call,
        message.request,
        lambda: change_archive(views, context.observer.eligible_owners(), message, context.clock.wall()),
        event,
    )
    archive = views.archive(name)
    return Archives(() if archive is None else (archive,)), ()


async def record_check(context: CallContext, call: IncomingCall, message: RecordArchiveCheck) -> Response:
    """Store the result of a manual check."""
    await context.replica.catch_up(call.deadline)
    views, now = context.replica.views, context.clock.wall()
    await submit_change(
        context, call, message.request, lambda: archive_watch.record_check(views, message, now)
    )
    return Ok(), ()


async def set_access(context: CallContext, call: IncomingCall, message: SetArchiveAccess) -> Response:
    """Store or remove the secrets for a repository's scheduled checks."""
    views, detail = context.replica.views, "stored" if message.secret else "removed"
    event = audit_event(context, call, "archive-watch", subject=message.repository, detail=detail)
    await submit_change(
        context, call, message.request, lambda: archive_watch.set_access(views, message), event
    )
    return Ok(), ()
