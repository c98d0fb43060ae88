"""Handlers for requests that concern credentials and access keys."""

from __future__ import annotations

import secrets
from functools import partial

from blockstore.codec.access_key import ENDED_KEY
from blockstore.codec.files.control_record import TermsRecord, Transaction
from blockstore.codec.grant import KEY_BYTES
from blockstore.codec.messages import (
    CreateAccessKey,
    CreateCredential,
    CreateCredentialWithTerms,
    CreateExtendedKey,
    CreateScopedCredential,
    FetchAccessKey,
    FetchAdmission,
    ListFetchedKeys,
    Ok,
    ReviewScope,
    RevokeCredential,
    SetGateway,
    SetScope,
)
from blockstore.codec.scope import format_scope
from blockstore.control.admission import decide_admission
from blockstore.control.handlers.context import CallContext, Response
from blockstore.control.handlers.credential_clock import find_ending_time, find_starting_time
from blockstore.control.handlers.submit import audit_event, submit_change
from blockstore.control.state import scopes
from blockstore.control.transactions import credential_terms, credentials, fetched_secrets, replacement
from blockstore.control.transactions.credentials import JOIN
from blockstore.errors import InvalidRequest, NotFound
from blockstore.formatting import format_duration
from blockstore.runtime.interfaces import IncomingCall


async def create_credential(context: CallContext, call: IncomingCall, message: CreateCredential) -> Response:
    """Register the certificate of a new credential."""
    scope = message.scope if isinstance(message, CreateScopedCredential) else None
    is_gateway, lifetime = False, None
    if isinstance(message, CreateCredentialWithTerms):
        scope, is_gateway, lifetime = scope or None, message.is_gateway, message.lifetime
        if message.role == JOIN:
            raise InvalidRequest("A join credential always expires after an hour, and serves no gateway.")

    def register() -> Transaction:
        if message.role == JOIN and scope is None:
            return credentials.create_join_credential(context.replica.views, message, context.clock.wall())
        return credentials.create_credential(
            context.replica.views,
            name=message.name,
            role=message.role,
            fingerprint=message.fingerprint,
            request=message.request,
            scope=scope,
            terms=_build_terms(context, lifetime, is_gateway=is_gateway),
            caller=call.peer,
        )

    def build() -> Transaction:
        return replacement.with_grant(context.replica.views, register(), message)

    detail = message.role
    if scope:
        detail += f" (for {', '.join(format_scope(scope, message.role))})"
    detail += " (for a gateway)" * is_gateway + _describe_lifetime(lifetime)
    if message.replaces:
        detail += f" (for replacing {replacement.describe_nodes(message.replaces)})"
    event = audit_event(context, call, "credential-created", subject=message.name, detail=detail)
    if await submit_change(context, call, message.request, build, event):
        context.observer.event(
            "credential-created", f"Credential {message.name!r} was created with the role {message.role}."
        )
    return Ok(), ()


def _build_terms(context: CallContext, lifetime: float | None, *, is_gateway: bool = False) -> TermsRecord:
    terms = TermsRecord(context.clock.wall(), "gateway" if is_gateway else "")
    if lifetime is None:
        return terms
    return credential_terms.with_lifetime(terms, lifetime, find_starting_time(context))


def _describe_lifetime(lifetime: float | None) -> str:
    is_valid = lifetime is not None and 0 < lifetime <= credential_terms.LIFETIME_SECONDS_MAX
    return f" (for {format_duration(lifetime or 0)})" if is_valid else ""


async def set_gateway(context: CallContext, call: IncomingCall, message: SetGateway) -> Response:
    """Grant or remove a certificate's right to fetch the secrets of access keys."""
    await context.replica.catch_up(call.deadline)  # a stale replica could find nothing to change
    detail = "granted" if message.is_gateway else "removed"
    event = audit_event(context, call, "gateway-changed", subject=message.name, detail=detail)
    build = partial(credential_terms.set_gateway, context.replica.views, message)
    await submit_change(context, call, message.request, build, event)
    return Ok(), ()


async def set_scope(context: CallContext, call: IncomingCall, message: SetScope) -> Response:
    """Replace a certificate's scope, and respond with a view that has the change."""
    await context.replica.catch_up(call.deadline)  # a stale replica could find nothing to change
    views, detail = context.replica.views, ", ".join(format_scope(message.scope, ""))
    event = audit_event(context, call, "scope-changed", subject=message.name, detail=detail)
    await submit_change(context, call, message.request, lambda: credentials.set_scope(views, message), event)
    return context.view(""), ()


async def review_scope(context: CallContext, call: IncomingCall, message: ReviewScope) -> Response:
    """Respond with what a certificate's scope shares with others."""
    await context.replica.catch_up(call.deadline)
    return scopes.review_scope(context.replica.views, message.name), ()


async def create_access_key(context: CallContext, call: IncomingCall, message: CreateAccessKey) -> Response:
    """Create an access key and respond with its secret."""
    lifetime = None
    if isinstance(message, CreateExtendedKey):
        lifetime = message.lifetime
        await context.replica.catch_up(call.deadline)  # a stale replica could take a revoked key for this one
    views = context.replica.views

    def build() -> Transaction | None:
        terms = _build_terms(context, lifetime)
        return credentials.create_access_key(views, message, secrets.token_bytes(KEY_BYTES), terms, call.peer)

    detail = f"{message.role} (S3 access key){_describe_lifetime(lifetime)}"
    event = audit_event(context, call, "credential-created", subject=message.name, detail=detail)
    if await submit_change(context, call, message.request, build, event):
        context.observer.event(
            "credential-created", f"Access key {message.name!r} was created with the role {message.role}."
        )
    return credentials.get_created_key(views, message, call.peer), ()


async def fetch_access_key(context: CallContext, call: IncomingCall, message: FetchAccessKey) -> Response:
    """Respond with an access key from the current state, once that state records who has its secret."""
    await context.replica.catch_up(call.deadline)  # a partitioned node would serve revoked keys forever
    views, name, knows_prefixes = context.replica.views, message.name, message.knows_prefixes
    while True:
        key = credentials.get_access_key(views, name, call.peer, knows_prefixes=knows_prefixes)
        if key.ends and key.ends <= (find_ending_time(context) or 0.0):  # The store may have just opened.
            raise NotFound(f"valid access key {name!r}", ENDED_KEY, name)
        if not fetched_secrets.is_unrecorded(views, name, call.peer):
            return key, ()
        request = context.replica.next_request()
        build = partial(fetched_secrets.record_fetch, views, name, call.peer, request)
        event = audit_event(context, call, "secret-fetched", subject=name)
        await submit_change(context, call, request, build, event)


async def list_fetched_keys(context: CallContext, call: IncomingCall, message: ListFetchedKeys) -> Response:
    """Respond with the credentials that accept a secret which a certificate has fetched or issued."""
    await context.replica.catch_up(call.deadline)
    return fetched_secrets.list_keys(context.replica.views, message.name, call.peer), ()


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
