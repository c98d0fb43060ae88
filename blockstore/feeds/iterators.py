"""The iterators that `watch` returns in the async and the blocking API."""

from __future__ import annotations

import sys
from collections.abc import Callable, Coroutine
from contextlib import nullcontext, suppress
from functools import partial
from typing import Any, Final, Self

import trio

from blockstore.client.session import VolumeSession
from blockstore.errors import BlockStoreError
from blockstore.feeds.cursor import FeedCursor
from blockstore.models.feed import FeedChange
from blockstore.public import public
from blockstore.runtime.loop.async_compat import is_under_asyncio
from blockstore.runtime.loop.await_hints import NeedsAsyncWith, NeedsNoAwait
from blockstore.runtime.machine.monotonic import monotonic
from blockstore.runtime.machine.process_id import process_id
from blockstore.runtime.machine.reentrancy import try_defer_close

type SessionWork = Callable[[VolumeSession], Coroutine[Any, Any, Any]]

CHECK_SECONDS: Final = 0.25
"""How often a blocking feed that has changes at hand checks whether it must store confirmations."""


@public("blockstore.aio")
class Feed(NeedsAsyncWith, NeedsNoAwait):
    """An async iterator over a volume's changes.

    It subscribes when `async with` or the iteration begins. Leaving `async with` stores the last
    confirmations, and ends a watch without a name.
    """

    _usage = "async with volume.watch(...) as changes:"

    def __init__(self, session: VolumeSession, cursor: FeedCursor) -> None:
        self._session, self._cursor, self._now = session, cursor, session.cluster.caller.now

    async def __aenter__(self) -> Self:
        await self._cursor.open(self._session)
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if error is None:
            await self.aclose()
        elif not isinstance(error, GeneratorExit):
            with nullcontext() if is_under_asyncio() else trio.CancelScope(shield=True):
                await self._cursor.abandon(self._session)

    def __aiter__(self) -> Self:
        self._cursor.repeat_current()
        return self

    async def __anext__(self) -> FeedChange:
        cursor, began = self._cursor, self._now()
        cursor.finish_current()
        while not cursor.has_ready or cursor.is_due(self._now()):
            if not await cursor.fetch(self._session, began):
                raise StopAsyncIteration
        return cursor.take()

    async def aclose(self) -> None:
        """Store the confirmations. The change that was delivered last stays unconfirmed."""
        await self._cursor.close(self._session)


@public("blockstore")
class BlockingFeed:
    """An iterator over a volume's changes. Only one thread at a time may iterate it.

    Closing it stores the last confirmations, and ends a watch without a name. That also happens when a `with`
    block ends or the iterator is dropped.
    """

    def __init__(self, run: Callable[[SessionWork], Any], cursor: FeedCursor) -> None:
        self._run, self._cursor, self._process = run, cursor, process_id()
        self._check_at = 0.0
        run(cursor.open)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if error is None:
            self.close()
        else:
            self._abandon()

    def __iter__(self) -> Self:
        self._cursor.repeat_current()
        return self

    def __next__(self) -> FeedChange:
        cursor = self._cursor
        cursor.finish_current()
        if not cursor.has_ready or monotonic() >= self._check_at:
            began = monotonic()

            async def fetch(session: VolumeSession) -> bool:  # Each session may have another clock.
                return await cursor.fetch(session, session.cluster.caller.now() - (monotonic() - began))

            while (has_more := self._run(fetch)) and not cursor.has_ready:
                pass
            if not has_more:
                raise StopIteration
            self._check_at = monotonic() + CHECK_SECONDS
        return cursor.take()

    def close(self) -> None:
        """Store the confirmations. The change that was delivered last stays unconfirmed."""
        self._end(self._cursor.close)

    def _abandon(self) -> None:
        with suppress(BlockStoreError):  # The store may be closed.
            self._end(self._cursor.abandon)

    def _end(self, work: SessionWork) -> None:
        is_open = not self._cursor.is_closed and self._process == process_id()
        if is_open and not try_defer_close(partial(self._run, work)):
            self._run(work)

    def __del__(self) -> None:
        if not sys.is_finalizing():
            self._abandon()
