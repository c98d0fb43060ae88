"""The views that keep multi-page listings consistent. This module is pure.

A view retains the state at one sequence. Listings that begin in the same state share it, so it ends when its
last reader has left or expired. Views exist only in the owner's memory, and replay does not restore them.
"""

from __future__ import annotations

import math
from collections.abc import Callable

import msgspec

VIEWS_MAX = 64
"""Beyond this number of views, the one that expires first is closed."""
READERS_MAX = 256
"""Further readers of a view are anonymous."""
ANONYMOUS = 0
"""The readers without an ID. They cannot leave, because the others may not have finished."""


class ListingView(msgspec.Struct):
    superseded_bytes: int  # That of the index when the view was opened.
    readers: dict[int, float] = msgspec.field(default_factory=dict[int, float])  # When each one expires.
    renewed_at: float = -math.inf


class ListingViews:
    def __init__(self, on_changed: Callable[[bool], None]) -> None:
        """`on_changed` is called after a view was opened, or with True after one has ended."""
        self.by_sequence: dict[int, ListingView] = {}
        self._on_changed = on_changed
        self._n_readers = 0

    def __bool__(self) -> bool:
        return bool(self.by_sequence)

    def new_reader(self, epoch: int) -> int:
        """Return an ID that no owner of the volume has used."""
        self._n_readers += 1
        return epoch << 32 | self._n_readers & 0xFFFF_FFFF

    def open(self, at: int, reader: int, until: float, superseded_bytes: int) -> None:
        """Keep the current state, whose sequence is `at`, readable until the deadline."""
        views = self.by_sequence
        if at not in views:
            if len(views) == VIEWS_MAX:
                self._end(min(views, key=lambda sequence: max(views[sequence].readers.values())))
            views[at] = ListingView(superseded_bytes)
            self._on_changed(False)
        _admit(views[at], reader, until)

    def renew(self, at: int, reader: int, now: float, until: float) -> None:
        """Extend the view at sequence `at`, if it exists."""
        if (view := self.by_sequence.get(at)) is not None:
            view.renewed_at = now
            _admit(view, reader, until)

    def leave(self, at: int, reader: int) -> None:
        """Remove a reader that has received its last page. Repeating the call has no effect."""
        if (view := self.by_sequence.get(at)) is not None and reader != ANONYMOUS:
            view.readers.pop(reader, None)
            if not view.readers:
                self._end(at)

    def expire(self, now: float) -> None:
        for at, view in list(self.by_sequence.items()):
            view.readers = {reader: until for reader, until in view.readers.items() if until > now}
            if not view.readers:
                self._end(at)

    def find_oldest_renewal(self, superseded_bytes: int) -> float | None:
        """Return the earliest last renewal among the views that were opened at or below that count."""
        views = (view for view in self.by_sequence.values() if view.superseded_bytes <= superseded_bytes)
        return min((view.renewed_at for view in views), default=None)

    def _end(self, at: int) -> None:
        del self.by_sequence[at]
        self._on_changed(True)


def _admit(view: ListingView, reader: int, until: float) -> None:
    has_room = reader in view.readers or len(view.readers) < READERS_MAX
    view.readers[reader if has_room else ANONYMOUS] = until
