"""A consumer's position in a subscription. It holds no session, so any session can fetch the next page.

A subscription first has a listing of what existed when its log started, and then the log. The cursor confirms
a position only when the program has finished every change before it (invariant 29).
"""

from __future__ import annotations

import logging
import math
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple, Protocol

from blockstore.client.session import VolumeSession
from blockstore.client.timeouts import TimeLimit
from blockstore.codec import feed
from blockstore.codec.feature_level import LEVEL_WITH_FEEDS
from blockstore.codec.messages import (
    ConfirmFeed,
    FeedPage,
    ReadFeed,
    RestartFeed,
    Subscribe,
    SubscriptionSpec,
    SubscriptionState,
    Unsubscribe,
)
from blockstore.errors import AlreadyExists, BlockStoreError, FeedOverflow, InvalidRequest, NotFound
from blockstore.models.feed import FeedChange, Mark, Receipt

log = logging.getLogger("blockstore.api")

CONFIRM_SECONDS: Final = 1.0
POLL_SECONDS: Final = 0.4
ABANDON_SECONDS: Final = 2.0


class ChangeBatch(NamedTuple):
    """Some changes, and the mark that follows them and whatever was left out."""

    changes: list[FeedChange]
    end: Mark


class ChangeSource(Protocol):
    """What depends on the kind of the volume."""

    async def list_existing(
        self, session: VolumeSession, subscription: SubscriptionState, cursor: bytes, timeout: TimeLimit
    ) -> ChangeBatch:
        """Return the next part of the listing. Cursors ascend bytewise, and the last one is None."""
        ...

    async def translate(self, session: VolumeSession, page: FeedPage, timeout: TimeLimit) -> ChangeBatch:
        """Return the changes for the page's entries, or for the first of them."""
        ...


class FeedOptions(NamedTuple):
    """The arguments of `watch`. A subscription without a name gets a temporary one."""

    spec: SubscriptionSpec
    since: int | None
    confirms: bool = True
    catches_up: bool = False
    idle_seconds: float = math.inf


async def subscribe(
    session: VolumeSession, spec: SubscriptionSpec, since: int | None, timeout: TimeLimit
) -> int:
    """Create a subscription and return its ID."""
    await check_level(session, timeout)
    return (await session.request(Subscribe(spec, since), timeout)).sequence


async def check_level(session: VolumeSession, timeout: TimeLimit) -> None:
    if not await session.cluster.supports_level(LEVEL_WITH_FEEDS, timeout):
        raise InvalidRequest("Subscriptions are available only once all nodes run release 0.7.0 or later.")


class FeedCursor:
    def __init__(
        self, options: FeedOptions, new_source: Callable[[], ChangeSource], timeout: TimeLimit
    ) -> None:
        self.is_closed = False
        self._options, self._new_source, self._timeout = options, new_source, timeout
        self._source = new_source()
        self._subscription: SubscriptionState | None = None
        self._ready = deque[FeedChange]()
        self._current: FeedChange | None = None  # The program is handling it, unless it confirms by itself.
        self._receipts = deque[Receipt]()  # Of everything that was fetched, from the first unfinished one.
        self._fetched = self._finished = self._stored = Mark(None, 0)
        self._stored_at = -math.inf

    async def open(self, session: VolumeSession) -> SubscriptionState:
        """Return the subscription, after creating it if necessary."""
        if self._subscription is not None:
            return self._subscription
        spec, since = self._options.spec, self._options.since
        await check_level(session, self._timeout)
        if not spec.name:
            name = f"{feed.TEMPORARY}{session.cluster.rng.getrandbits(64):016x}"
            spec = SubscriptionSpec(name, spec.prefix)
            self._options = self._options._replace(spec=spec)
        try:
            page = await session.request(ReadFeed(spec.name), self._timeout)
        except NotFound as error:
            if error.kind != "subscription":
                raise
            with suppress(AlreadyExists):
                await subscribe(session, spec, since, self._timeout)
            page = await session.request(ReadFeed(spec.name), self._timeout)
        stored = page.subscription.spec
        if stored.prefix != spec.prefix:
            old, new = (each.prefix.decode(errors="backslashreplace") for each in (stored, spec))
            raise InvalidRequest(
                f"Subscription {spec.name!r} has the prefix {old!r}, not {new!r}."
            ).with_remedy("Pass the same prefix, choose another name, or delete the subscription.")
        if stored.webhook != spec.webhook:
            raise InvalidRequest(f"Subscription {spec.name!r} does not belong to this consumer or webhook.")
        self._begin_log(page.subscription)
        return page.subscription

    def _begin_log(self, subscription: SubscriptionState) -> None:
        self._subscription, self._source = subscription, self._new_source()
        self._receipts.clear()
        self._fetched = self._finished = self._stored = Mark(subscription.cursor, subscription.confirmed)

    # --- delivering, without I/O

    def repeat_current(self) -> None:
        """Deliver the last change again, because the loop that was handling it has ended early."""
        current, self._current = self._current, None
        if current is not None and not current._receipt.is_done:
            self._ready.appendleft(current)

    def finish_current(self) -> None:
        """Note that the program has asked for the next change."""
        if self.is_closed:
            raise InvalidRequest("This feed is closed.")
        if self._current is not None:
            self._current.confirm()
            self._current = None

    @property
    def has_ready(self) -> bool:
        return bool(self._ready)

    def is_due(self, now: float) -> bool:
        """Return True if `fetch` should store the confirmations. The session's clock may have changed."""
        return not 0 <= now - self._stored_at < CONFIRM_SECONDS

    def take(self) -> FeedChange:
        change = self._ready.popleft()
        if self._options.confirms:
            self._current = change
        return change

    # --- fetching

    async def fetch(self, session: VolumeSession, idle_since: float) -> bool:
        """Store confirmations, and wait briefly unless a change is ready. Return False at the end.

        Every call is short, so that a blocking consumer notices that its store is closing.
        """
        try:
            return not self.is_closed and await self._fetch(session, idle_since)
        except NotFound as error:
            if self.is_closed:  # Another thread or task has ended the watch.
                return False
            raise (
                _explain_missing(self._options.spec.name) if error.kind == "subscription" else error
            ) from None

    async def _fetch(self, session: VolumeSession, idle_since: float) -> bool:
        subscription, now = await self.open(session), session.cluster.caller.now
        if self.is_due(now()):
            await self._store_confirmations(session, self._timeout)
        if self._ready:
            return True
        if self._fetched.cursor is not None:
            cursor = self._fetched.cursor
            self._add(await self._source.list_existing(session, subscription, cursor, self._timeout))
            return True
        seconds = max(0.0, min(POLL_SECONDS, idle_since + self._options.idle_seconds - now()))
        page = await self._read(session, subscription, seconds)
        if page.subscription.started != subscription.started:
            self._begin_log(page.subscription)
        elif page.entries:
            self._add(await self._source.translate(session, page, self._timeout))
        elif page.subscription.lost_after is not None:
            await self._catch_up(session, subscription)
        elif not seconds:
            await self._store_confirmations(session, self._timeout)
            return False
        return True

    async def _read(self, session: VolumeSession, known: SubscriptionState, seconds: float) -> FeedPage:
        name = known.spec.name
        page = await session.request(
            ReadFeed(name, known.started, self._fetched.position, seconds), self._timeout
        )
        if page.subscription.id != known.id:
            raise _explain_missing(name)
        if page.subscription.started != known.started and not self._options.catches_up:
            raise _describe_overflow(name)  # Another consumer has caught up.
        return page

    async def _catch_up(self, session: VolumeSession, subscription: SubscriptionState) -> None:
        await self._store_confirmations(session, self._timeout)
        if not self._options.catches_up:
            raise _describe_overflow(subscription.spec.name)
        log.warning(
            "Subscription %r has missed changes, and catches up without the deletions.",
            subscription.spec.name,
        )
        await session.request(RestartFeed(subscription.spec.name, subscription.started), self._timeout)

    def _add(self, batch: ChangeBatch) -> None:
        self._ready += batch.changes
        self._receipts += [change._receipt for change in batch.changes]
        self._receipts.append(Receipt(batch.end, is_done=True))
        self._fetched = batch.end

    # --- confirming

    async def _store_confirmations(self, session: VolumeSession, timeout: TimeLimit) -> None:
        receipts, subscription = self._receipts, self._subscription
        while receipts and receipts[0].is_done:
            self._finished = receipts.popleft().mark or self._finished
        if subscription is not None and (mark := self._finished) != self._stored:
            await session.request(ConfirmFeed(subscription.spec.name, subscription.started, *mark), timeout)
            self._stored = mark
        self._stored_at = session.cluster.caller.now()

    async def close(self, session: VolumeSession) -> None:
        """Store the confirmations, or delete a temporary subscription."""
        await self._close(session, self._timeout)

    async def abandon(self, session: VolumeSession) -> None:
        """Try briefly to close, while the program is leaving for another reason."""
        with suppress(BlockStoreError):
            await self._close(session, ABANDON_SECONDS)

    async def _close(self, session: VolumeSession, timeout: TimeLimit) -> None:
        was_closed, self.is_closed, name = self.is_closed, True, self._options.spec.name
        if not was_closed and self._subscription is not None:
            with suppress(NotFound):
                if feed.is_temporary(name):
                    await session.request(Unsubscribe(name), timeout)
                else:
                    await self._store_confirmations(session, timeout)


def _describe_overflow(name: str) -> FeedOverflow:
    subject = "The watch" if feed.is_temporary(name) else f"Subscription {name!r}"
    return FeedOverflow(
        f"{subject} has missed changes, because its backlog was too large for the free space or the volume "
        "was a mirror."
    )


def _explain_missing(name: str) -> NotFound | FeedOverflow:
    if not feed.is_temporary(name):
        return NotFound(f"subscription {name!r} any longer", "subscription", name)
    error = FeedOverflow("The watch has ended, because it was not read for ten minutes or was deleted.")
    error.next_step = "Give it a subscription's name, so that the store keeps its position."
    return error
