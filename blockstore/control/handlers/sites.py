"""Handlers for requests about mirrored sites and settings. Each first catches up with the leader."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from blockstore.codec.files.control_record import Transaction
from blockstore.codec.messages import (
    ChangeMirrorSettings,
    ChangeSite,
    FetchMirrorSettings,
    FetchSite,
    ListKeyScopes,
    Ok,
    SetSiteRule,
)
from blockstore.control.handlers.context import CallContext, Response
from blockstore.control.handlers.submit import audit_event, submit_change
from blockstore.runtime.interfaces import IncomingCall
lazy from blockstore.control.transactions import mirror_settings, site_records

SiteQuery = FetchSite | FetchMirrorSettings | ListKeyScopes
SiteChange = SetSiteRule | ChangeSite | ChangeMirrorSettings


async def fetch(context: CallContext, call: IncomingCall, message: SiteQuery) -> Response:
    """Respond from the current state."""
    await context.replica.catch_up(call.deadline)
    views = context.replica.views
    if isinstance(message, FetchSite):
        return site_records.find_state(views, message.peer), ()
    if isinstance(message, FetchMirrorSettings):
        return mirror_settings.find_settings(views, message.volume), ()
    return site_records.list_key_scopes(views), ()


async def change(context: CallContext, call: IncomingCall, message: SiteChange) -> Response:
    """Apply a change. Rules, new mirrors and copied settings enter the audit trail."""
    await context.replica.catch_up(call.deadline)
    views, event = context.replica.views, None
    build: Callable[[], Transaction | None]
    if isinstance(message, SetSiteRule):
        detail = f"set to have {'all' if message.rule else 'no'} new volumes mirrored"
        event = audit_event(context, call, "peer", subject=message.peer, detail=detail)
        build = partial(site_records.set_rule, views, message)
    elif isinstance(message, ChangeSite):
        if message.action == "pair" and (volume := views.volume(message.volume)):
            detail = f"set to {message.remote!r} at peer {message.peer!r}"
            event = audit_event(context, call, "mirror", volume=volume.name, detail=detail)
        owners = context.observer.eligible_owners()
        build = partial(site_records.change_site, views, message, owners, context.clock.wall())
    else:
        if message.setting and (volume := views.volume(message.volume)):
            detail = f"changed in its {message.setting.name} setting"
            event = audit_event(context, call, "mirror", volume=volume.name, detail=detail)
        now = context.observer.observed().cluster_time(views)
        build = partial(mirror_settings.change_settings, views, message, now)
    await submit_change(context, call, message.request, build, event)
    return Ok(), ()
