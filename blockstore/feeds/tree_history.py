"""Listing a directory as it was at a position of a subscription's log.

The log has every change of a name. A live listing, with the later entries undone, therefore is exact. The
entries must be fetched after the listing, so that they cover everything that it shows.
"""

from __future__ import annotations

from bisect import bisect_left
from typing import Final

from blockstore.client.session import VolumeSession
from blockstore.client.timeouts import TimeLimit
from blockstore.codec import feed
from blockstore.codec.messages import ListKeys, ReadFeed, SubscriptionState
from blockstore.models.tree import Inode, decode_inode, decode_numbers

PAGE_KEYS: Final = 1_000


class HistoryLost(Exception):
    """The log has ended, or another consumer has confirmed entries that are needed."""


class TreeHistory:
    """The changes of names from some position on. A canceled call leaves it consistent."""

    def __init__(self, subscription: SubscriptionState, position: int) -> None:
        self._name, self._started = subscription.spec.name, subscription.started
        self._clear(position)

    def _clear(self, position: int) -> None:
        self._first = self._end = position
        self._previous: dict[bytes, list[tuple[int, bytes]]] = {}  # Positions, and what the key held before.
        self._vacated: list[bytes] = []  # The keys that a live listing may lack.
        self._is_sorted = True

    def trim(self, position: int) -> None:
        """Forget the entries if most of them precede `position`. The others are fetched again on demand."""
        if position - self._first > self._end - position:
            self._clear(position)

    async def fetch_page(
        self, session: VolumeSession, start: bytes, end: bytes, position: int, timeout: TimeLimit
    ) -> tuple[list[tuple[bytes, Inode]], bytes]:
        """Return the first entries in [start, end) just before `position`, and the next start or b"".

        Raises:
            HistoryLost: The state at that position can no longer be derived.
        """
        op = ListKeys(start=start, end=end, limit=PAGE_KEYS, without_view=True)
        page = await session.fetch_page(op, timeout)
        await self._fetch_log(session, timeout)
        inodes = {entry.key: decode_inode(entry.meta, "a directory entry") for entry in page.entries}
        if not self._is_sorted:
            self._vacated.sort()
            self._is_sorted = True
        low, high = (bisect_left(self._vacated, key) for key in (start, page.next if page.more else end))
        for key in {*inodes, *self._vacated[low:high]}:
            changes = self._previous.get(key, ())
            if (index := bisect_left(changes, (position, b""))) < len(changes):
                if numbers := changes[index][1]:
                    inodes[key] = decode_numbers(numbers)
                else:
                    inodes.pop(key, None)
        return sorted(inodes.items()), page.next if page.more else b""

    async def _fetch_log(self, session: VolumeSession, timeout: TimeLimit) -> None:
        """Fetch the entries up to the log's present end."""
        state = (await session.request(ReadFeed(self._name), timeout)).subscription
        if state.started != self._started or state.lost_after is not None:
            raise HistoryLost
        while self._end < state.end:
            page = await session.request(ReadFeed(self._name, self._started, self._end), timeout)
            if page.position != self._end or not page.entries:
                raise HistoryLost
            for entry in [feed.decode_tree_entry(packed) for packed in page.entries]:
                if entry.kind in (feed.LINKED, feed.REMOVED):
                    self._note(entry.key, entry.old)
                if entry.source:
                    self._note(entry.source, entry.moved)
                self._end += 1

    def _note(self, key: bytes, numbers: bytes) -> None:
        self._previous.setdefault(key, []).append((self._end, numbers))
        if numbers:
            self._vacated.append(key)
            self._is_sorted = False
