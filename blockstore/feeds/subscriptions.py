"""The operations on subscriptions behind the public methods."""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial

from blockstore.client.session import VolumeSession
from blockstore.client.timeouts import TimeLimit
from blockstore.codec.feature_level import LEVEL_WITH_FEEDS
from blockstore.codec.feed import check_subscription_name
from blockstore.codec.messages import ListSubscriptions, SubscriptionSpec, Unsubscribe
from blockstore.errors import InvalidRequest
from blockstore.feeds.cursor import ChangeSource, FeedCursor, FeedOptions, check_level, subscribe
from blockstore.feeds.objects import ObjectChanges
from blockstore.models.bucket import prefix_key
from blockstore.models.feed import Subscription, subscription_of
lazy from blockstore.feeds.tree_paths import encode_directory
lazy from blockstore.feeds.trees import TreeChanges


def find_source(kind: str, *, renames: bool) -> Callable[[], ChangeSource]:
    """Return the factory of change sources for a kind of volume."""
    return partial(TreeChanges, renames=renames) if kind == "tree" else ObjectChanges


def encode_prefix(kind: str, prefix: str) -> bytes:
    """Return the prefix as a subscription of that kind of volume stores it."""
    return encode_directory(prefix) if kind == "tree" else prefix_key(prefix)


def new_cursor(
    kind: str,
    prefix: str,
    name: str | None,
    existing: bool | None,
    since: int | None,
    confirms: bool,
    catches_up: bool,
    renames: bool,
    idle_seconds: float | None,
    timeout: TimeLimit,
) -> FeedCursor:
    """Check the arguments of `watch`, and return a cursor that is not open yet."""
    if name is not None:
        check_subscription_name(name)
    if since is not None and (since < 0 or existing is False):
        raise InvalidRequest("`since` must not be negative, and cannot be combined with `existing=False`.")
    if idle_seconds is not None and not idle_seconds >= 0:
        raise InvalidRequest(f"`idle_timeout` must be a number of seconds, not {idle_seconds}.")
    if since is None and (name is not None if existing is None else existing):
        since = 0
    spec = SubscriptionSpec(name or "", encode_prefix(kind, prefix))
    options = FeedOptions(
        spec, since, confirms, catches_up, math.inf if idle_seconds is None else idle_seconds
    )
    return FeedCursor(options, find_source(kind, renames=renames), timeout)


async def create(
    session: VolumeSession,
    name: str,
    prefix: str,
    existing: bool,
    consumer: str,
    timeout: TimeLimit,
    kind: str = "bucket",
) -> None:
    check_subscription_name(name)
    await subscribe(
        session,
        SubscriptionSpec(name, encode_prefix(kind, prefix), consumer),
        0 if existing else None,
        timeout,
    )


async def fetch_all(session: VolumeSession, timeout: TimeLimit) -> list[Subscription]:
    if not await session.cluster.supports_level(LEVEL_WITH_FEEDS, timeout):
        return []
    states = (await session.request(ListSubscriptions(), timeout)).subscriptions
    return sorted(map(subscription_of, states), key=lambda each: each.name)


async def delete(session: VolumeSession, name: str, timeout: TimeLimit) -> None:
    await check_level(session, timeout)
    await session.request(Unsubscribe(name), timeout)
