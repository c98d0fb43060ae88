"""Handlers for requests that concern credentials and access keys."""

from __future__ import annotations

import secrets

from blockstore.codec.files.control_record import Transaction
from blockstore.codec.grant import KEY_BYTES
from blockstore.codec.messages import (
    CreateAccessKey,
    CreateCredential,
    CreateExtendedKey,
    FetchAccessKey,
    FetchAdmission,
    Ok,
    RevokeCredential,
)
from blockstore.control.admission import decide_admission
from blockstore.control.handlers.context import CallContext, Response
from blockstore.control.handlers.submit import audit_event, submit_change
from blockstore.control.transactions import credentials, replacement
from blockstore.control.transactions.credentials import JOIN
from blockstore.runtime.interfaces import IncomingCall


async def create_credential(context: CallContext, call: IncomingCall, message: CreateCredential) -> Response:
    """Register the certificate of a new credential."""

    def register() -> Transaction:
        if message.role == JOIN:
            return credentials.create_join_credential(context.replica.views, message, context.clock.wall())
        return credentials.create_credential(
            context.replica.views,
            name=message.name,
            role=message.role,
            fingerprint=message.fingerprint,
            request=message.request,
        )

    def build() -> Transaction:
        return replacement.with_grant(context.replica.views, register(), message)

    detail = message.role
    if message.replaces:
        detail += f" (for replacing {replacement.describe_nodes(message.replaces)})"
    event = audit_event(context, call, "credential-created", subject=message.name, detail=detail)
    if await submit_change(context, call, message.request, build, event):
        context.observer.event(
            "credential-created", f"Credential {message.name!r} was created with the role {message.role}."
        )
    return Ok(), ()


async def create_access_key(context: CallContext, call: IncomingCall, message: CreateAccessKey) -> Response:
    """Create an access key and respond with its secret."""
    if isinstance(message, CreateExtendedKey):
        await context.replica.catch_up(call.deadline)  # a stale replica could take a revoked key for this one
    views = context.replica.views

    def build() -> Transaction | None:
        return credentials.create_access_key(views, message, secrets.token_bytes(KEY_BYTES))

    detail = f"{message.role} (S3 access key)"
    event = audit_event(context, call, "credential-created", subject=message.name, detail=detail)
    if await submit_change(context, call, message.request, build, event):
        context.observer.event(
            "credential-created", f"Access key {message.name!r} was created with the role {message.role}."
        )
    return credentials.get_created_key(views, message, call.peer), ()


async def fetch_access_key(context: CallContext, call: IncomingCall, message: FetchAccessKey) -> Response:
    """Respond with an access key from the current state."""
    await context.replica.catch_up(call.deadline)  # a partitioned node would serve revoked keys forever
    views, knows_prefixes = context.replica.views, message.knows_prefixes
    return credentials.get_access_key(views, message.name, call.peer, knows_prefixes=knows_prefixes), ()


async def revoke_credential(context: CallContext, call: IncomingCall, message: RevokeCredential) -> Response:
    """Revoke a credential or an access key."""

    def build() -> Transaction | None:
        views = context.replica.views
        return credentials.revoke_credential(views, name=message.name, request=message.request)

    event = audit_event(context, call, "credential-revoked", subject=message.name)
    if await submit_change(context, call, message.request, build, event):
        context.observer.event(
            "credential-revoked", f"Credential {message.name!r} was revoked by {call.peer}."
        )
    return Ok(), ()


async def fetch_admission(context: CallContext, call: IncomingCall, message: FetchAdmission) -> Response:
    """Respond to a gateway with whether the current state admits a certificate."""
    await context.replica.catch_up(call.deadline)  # a stale replica would admit revoked certificates
    return decide_admission(context.replica.views, message), ()
