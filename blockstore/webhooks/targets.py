"""Adding, listing and removing webhooks, and subscribing volumes to them.

The control plane stores webhooks, and volumes store subscriptions, so no transaction covers both. A
subscription that loses its webhook in a race keeps its backlog, and is listed as failing.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable
from contextlib import nullcontext, suppress
from typing import Final, NamedTuple

import msgspec

from blockstore.client.cluster import ClusterSession
from blockstore.client.session import VolumeSession
from blockstore.client.timeouts import TimeLimit, seconds
from blockstore.codec import messages as m
from blockstore.codec.feature_level import LEVEL_WITH_WEBHOOKS
from blockstore.codec.scope import matches
from blockstore.codec.webhook import check_webhook, parse_receiver
from blockstore.codec.wire.general_messages import Request
from blockstore.errors import (
    AlreadyExists,
    FirstCopyIncomplete,
    InvalidRequest,
    NotFound,
    PermissionDenied,
    PreconditionFailed,
)
from blockstore.feeds import subscriptions
from blockstore.feeds.cursor import check_level, subscribe
from blockstore.models.feed import subscription_of
from blockstore.webhooks.events import EventRule
from blockstore.webhooks.results import Webhook, WebhookDelivery

_ARN: Final = re.compile(r"arn:(?:blockstore|minio):sqs:[a-z0-9-]{0,32}:([^:]{1,63}):webhook")


class _Subscriber(NamedTuple):
    session: VolumeSession
    state: m.SubscriptionState


def format_arn(name: str) -> str:
    return f"arn:blockstore:sqs::{name}:webhook"


def parse_arn(arn: str) -> str:
    """Return the name of a webhook. MinIO's form is accepted too, so that its configurations still apply."""
    if (match := _ARN.fullmatch(arn)) is None:
        raise InvalidRequest(
            f"A destination must have the form {format_arn('NAME')}. An administrator adds its address with "
            "`blockstore webhook add`."
        )
    return match[1]


def build_spec(webhook: str, prefix: bytes, rule: EventRule) -> m.SubscriptionSpec:
    """Return a subscription whose name depends on all its parts, so that equal rules share their backlog."""
    settings = msgspec.json.encode(rule)
    digest = hashlib.blake2b(settings + prefix, digest_size=6).hexdigest()
    return m.SubscriptionSpec(f"webhook.{webhook}.{digest}", prefix, "", webhook, settings)


def find_refusal(webhooks: Iterable[m.WebhookView], name: str, volume: str) -> str | None:
    """Return why the volume cannot use the webhook, or None if it can."""
    patterns = [each.volumes for each in webhooks if each.name == name]
    if not patterns:
        return (
            f"There is no webhook {name[:64]!r}. An administrator can add it with `blockstore webhook add`."
        )
    if not any(matches(pattern, volume) for pattern in patterns):
        return f"Webhook {name!r} is not available for {volume!r}. An administrator can change its pattern."
    return None


async def fetch_listing(cluster: ClusterSession, timeout: TimeLimit) -> m.Webhooks:
    if not await cluster.supports_level(LEVEL_WITH_WEBHOOKS, timeout):
        return m.Webhooks((), ())
    return await _control(cluster, m.FetchWebhooks(), timeout)


async def fetch_subscriptions(session: VolumeSession, timeout: TimeLimit) -> list[m.SubscriptionState]:
    """Return all subscriptions of a volume, oldest first."""
    if not await session.cluster.supports_level(LEVEL_WITH_WEBHOOKS, timeout):
        return []
    listing = await session.request(m.ListSubscriptions(), timeout)
    return sorted(listing.subscriptions, key=lambda each: each.id)


async def fetch_webhooks(cluster: ClusterSession, timeout: TimeLimit) -> list[Webhook]:
    views = (await fetch_listing(cluster, timeout)).webhooks
    return [Webhook(each.name, format_arn(each.name), each.volumes, each.origin or None) for each in views]


async def fetch_deliveries(cluster: ClusterSession, timeout: TimeLimit) -> list[WebhookDelivery]:
    listing = await fetch_listing(cluster, timeout)
    reports = {(each.volume, each.subscription): each for each in listing.deliveries}
    deliveries = []
    for session, state in await _fetch_subscribers(cluster, timeout):
        report = reports.get((session.volume, state.id), m.DeliveryState(session.volume, state.id))
        refusal, public = (
            find_refusal(listing.webhooks, state.spec.webhook, session.name),
            subscription_of(state),
        )
        has_work = public.backlog or public.is_listing or public.is_overflowed
        deliveries.append(
            WebhookDelivery(
                state.spec.webhook, session.name, public.name, public.prefix, public.backlog,
                bool(refusal or (report.failing_since and has_work)), refusal or report.error or None,
                report.overflowed_at or None,
            )
        )  # fmt: skip
    return sorted(deliveries, key=lambda each: (each.webhook, each.volume, each.prefix))


async def add(cluster: ClusterSession, name: str, target: m.WebhookTarget, timeout: TimeLimit) -> Webhook:
    """Add or replace a webhook, unless its new pattern would strand subscriptions."""
    check_webhook(name, target)
    await _check_admin(cluster, timeout)
    old = next((each for each in await fetch_webhooks(cluster, timeout) if each.name == name), None)
    if old is not None and old.volumes != target.volumes:
        stranded = [
            each
            for each in await _fetch_subscribers(cluster, timeout, name)
            if matches(old.volumes, each.session.name) and not matches(target.volumes, each.session.name)
        ]
        if stranded:
            raise PreconditionFailed(
                f"The new pattern of {name!r} excludes its subscriptions in {_name_volumes(stranded)}."
            ).with_remedy("Delete those subscriptions first.")
    await _control(cluster, m.SetWebhook(name, target, cluster.next_request()), timeout)
    return Webhook(name, format_arn(name), target.volumes, parse_receiver(target).origin)


async def remove(cluster: ClusterSession, name: str, timeout: TimeLimit, *, force: bool) -> None:
    """Remove a webhook after its subscriptions, so that an interrupted call strands none."""
    await _check_admin(cluster, timeout)
    subscribers = await _fetch_subscribers(cluster, timeout, name)
    if subscribers and not force:
        raise PreconditionFailed(
            f"Webhook {name!r} still has subscriptions in {_name_volumes(subscribers)}."
        ).with_remedy("Delete them first, or force the removal, which discards their undelivered events.")
    for session, state in subscribers:
        with suppress(NotFound):
            await session.request(m.Unsubscribe(state.spec.name), timeout)
    with suppress(NotFound) if subscribers else nullcontext():
        await _control(cluster, m.SetWebhook(name, None, cluster.next_request()), timeout)


async def subscribe_volume(
    cluster: ClusterSession, name: str, volume: str, prefix: str, timeout: TimeLimit, *, existing: bool
) -> str:
    """Subscribe a bucket or file tree unless it already is, and return the subscription's name."""
    views = (await _control(cluster, m.ListVolumes(""), timeout)).volumes
    view = next((each for each in views if each.name == volume and each.kind != "block"), None)
    if view is None:
        raise NotFound(f"bucket or file tree {volume!r}", "volume", volume)
    session = VolumeSession(cluster, view.name, view.kind, view.volume)
    await check_level(session, timeout)
    if refusal := find_refusal((await fetch_listing(cluster, timeout)).webhooks, name, volume):
        raise InvalidRequest(refusal)
    spec = build_spec(name, subscriptions.encode_prefix(view.kind, prefix), EventRule(name))
    await ensure_subscription(session, spec, timeout, existing=existing)
    return spec.name


async def ensure_subscription(
    session: VolumeSession, spec: m.SubscriptionSpec, timeout: TimeLimit, *, existing: bool = False
) -> None:
    """Create a subscription. One with its name must be equal, because the role `edit` can take any name."""
    try:
        await subscribe(session, spec, 0 if existing else None, timeout)
    except AlreadyExists:
        stored = (await session.request(m.ReadFeed(spec.name), timeout)).subscription.spec
        if msgspec.structs.replace(stored, consumer="") != spec:
            raise InvalidRequest(
                f"Another subscription has the name {spec.name!r}. Delete it first."
            ) from None


async def _fetch_subscribers(
    cluster: ClusterSession, timeout: TimeLimit, name: str | None = None
) -> list[_Subscriber]:
    """Ask every bucket and file tree for its subscriptions of one webhook, or of all."""
    subscribers = []
    for view in (await _control(cluster, m.ListVolumes(""), timeout)).volumes:
        if view.kind in ("bucket", "tree"):
            session = VolumeSession(cluster, view.name, view.kind, view.volume)
            session.learn(view)
            with suppress(NotFound, FirstCopyIncomplete):
                subscribers += [
                    _Subscriber(session, state)
                    for state in await fetch_subscriptions(session, timeout)
                    if state.spec.webhook and name in (None, state.spec.webhook)
                ]
    return subscribers


async def _check_admin(cluster: ClusterSession, timeout: TimeLimit) -> None:
    """Fail before any subscription is deleted, which a lower role could do."""
    if (role := (await _control(cluster, m.FetchView(), timeout)).role) != "admin":
        raise PermissionDenied(f"Changing a webhook requires the role admin, not {role}.")
    if not await cluster.supports_level(LEVEL_WITH_WEBHOOKS, timeout):
        raise InvalidRequest("Webhooks are available only once all nodes run release 0.7.0 or later.")


def _name_volumes(subscribers: Iterable[_Subscriber]) -> str:
    names = sorted({each.session.name for each in subscribers})
    return ", ".join(map(repr, names[:5])) + (f" and {len(names) - 5:,} more" if len(names) > 5 else "")


async def _control[M](cluster: ClusterSession, message: Request[M], timeout: TimeLimit) -> M:
    return await cluster.control(message, cluster.caller.now() + seconds(timeout))
