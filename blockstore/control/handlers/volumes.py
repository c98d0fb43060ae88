"""Handlers for requests that create, delete, erase, reconfigure or limit volumes."""

from __future__ import annotations

from blockstore.codec.files.control_record import Transaction
from blockstore.codec.messages import (
    GUARD_LOCKED,
    GUARD_VERSIONED,
    NO_GUARD,
    ChangePolicy,
    CreateVolume,
    DeleteVolume,
    FlattenVolume,
    Ok,
    PlanErasure,
    PolicyPreview,
    PreviewPolicy,
    RecordErasure,
    SetLimit,
)
from blockstore.control.handlers.context import CallContext, Response
from blockstore.control.handlers.submit import audit_event, submit_change
from blockstore.control.state import limits
from blockstore.control.state.group_table import choose_policy
from blockstore.control.transactions import commands
from blockstore.errors import (
    InvalidRequest,
    kind_words,
)
from blockstore.runtime.interfaces import IncomingCall
from blockstore.runtime.roles import check_role
lazy from blockstore.control.state.erasure_plan import plan_erasure

_OPERATORS = ("admin", "node")


async def create_volume(context: CallContext, call: IncomingCall, message: CreateVolume) -> Response:
    """Create a volume and respond with its view."""
    views = context.replica.views

    def build() -> Transaction | None:
        return commands.create_volume(
            views,
            context.observer.eligible_owners(),
            name=message.name,
            kind=message.kind,
            policy=message.policy,
            exist_ok=message.exist_ok,
            created=context.clock.wall(),
            request=message.request,
            target=message.target,
            assumptions=context.assumptions(),
            prefer_zones=message.prefer_zones,
        )

    if await submit_change(context, call, message.request, build):
        context.observer.event(
            "volume-created", f"{kind_words(message.kind).capitalize()} {message.name!r} was created."
        )
    return context.view(message.name), ()


async def preview_policy(context: CallContext, call: IncomingCall, message: PreviewPolicy) -> Response:
    """Respond with the policy that a new volume would get."""
    await context.replica.catch_up(call.deadline)
    return PolicyPreview(choose_policy(context.replica.views, message.policy, prefer_zones=True)), ()


async def delete_volume(context: CallContext, call: IncomingCall, message: DeleteVolume) -> Response:
    """Delete a volume."""
    code = "volume-deleted"
    if message.overrides == GUARD_LOCKED:
        check_role(call.peer, "deleting a locked bucket", _OPERATORS)
        code = "lock-overridden"
    elif message.overrides not in (NO_GUARD, GUARD_VERSIONED):
        raise InvalidRequest(f"Invalid request from the client: the guard {message.overrides} is unknown.")
    target = context.replica.views.volume_by_name(message.name)
    if target is not None and context.replica.views.guard(target.volume) > message.overrides:
        await context.replica.catch_up(call.deadline)  # The owner may have just lowered the guard.

    def build() -> Transaction:
        return commands.delete_volume(
            context.replica.views,
            name=message.name,
            request=message.request,
            expected=message.volume,
            overrides=message.overrides,
        )

    event = audit_event(context, call, code, volume=message.name, access_key=message.access_key)
    if await submit_change(context, call, message.request, build, event):
        context.observer.event("volume-deleted", f"Volume {message.name!r} was deleted by {call.peer}.")
    return Ok(), ()


async def flatten_volume(context: CallContext, call: IncomingCall, message: FlattenVolume) -> Response:
    """Start making a clone independent of its parent."""

    def build() -> Transaction | None:
        return commands.flatten_volume(
            context.replica.views,
            name=message.name,
            request=message.request,
            expected=message.volume,
            caller=call.peer,
        )

    await submit_change(context, call, message.request, build)
    return context.view(message.name), ()


async def change_policy(context: CallContext, call: IncomingCall, message: ChangePolicy) -> Response:
    """Change the storage policy or durability target of a volume."""

    def build() -> Transaction | None:
        return commands.change_policy(
            context.replica.views,
            name=message.name,
            policy=message.policy,
            target=message.target,
            request=message.request,
            assumptions=context.assumptions(),
            prefer_zones=message.prefer_zones,
            is_operator=call.peer.role in _OPERATORS,
        )

    def find_setting() -> tuple[str, int] | None:
        volume = context.replica.views.volume_by_name(message.name)
        return None if volume is None else (volume.policy, volume.target)

    previous = find_setting()
    detail = f"a target of {message.target} nines" if message.target else repr(message.policy or "default")
    event = audit_event(context, call, "policy-changed", volume=message.name, detail=detail)
    if await submit_change(context, call, message.request, build, event):
        text = (
            f"The storage policy of volume {message.name!r} was changed. Existing data is migrated in "
            "the background."
        )
        if find_setting() == previous:
            text = f"The storage policy of volume {message.name!r} was confirmed."
        context.observer.event("policy-changed", text)
    return context.view(message.name), ()


async def set_limit(context: CallContext, call: IncomingCall, message: SetLimit) -> Response:
    """Replace or remove a limit."""
    views, values = context.replica.views, (("bytes", message.n_bytes), ("volumes", message.n_volumes))
    text = " and ".join(f"{value:,} {unit}" for unit, value in values if value is not None)
    detail = f"set to {text}" if text else "removed"
    event = audit_event(context, call, "limit-changed", subject=message.pattern, detail=detail)
    await submit_change(context, call, message.request, lambda: limits.set_limit(views, message), event)
    return Ok(), ()


async def fetch_erasure_plan(context: CallContext, call: IncomingCall, message: PlanErasure) -> Response:
    """Respond with a plan that includes every deletion of a volume before the request."""
    await context.replica.catch_up(call.deadline)
    return plan_erasure(context.replica.views, message.name, context.observer.may_live), ()


async def record_erasure(context: CallContext, call: IncomingCall, message: RecordErasure) -> Response:
    """Add the outcome of an erasure to the audit trail."""

    def build() -> Transaction:
        plan_erasure(context.replica.views, message.name, context.observer.may_live)  # It checks the name.
        return Transaction(message.request, (), ())

    detail = "completed" if message.is_complete else "left incomplete"
    event = audit_event(context, call, "erasure", volume=message.name, detail=detail)
    await submit_change(context, call, message.request, build, event)
    return Ok(), ()
