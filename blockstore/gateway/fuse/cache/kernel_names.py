"""The names of directories that a shared mount has allowed its kernel to cache (invariant 23).

This module is pure. A mount confirms a change only when the kernel has no name that the change outdates: the
name has timed out, or a notification has expired it. See docs/design/names.md.

Linux applies a reply's timeout when the calling thread runs again, without a lock. A notification that comes
earlier has no effect, so it waits until each thread that was given the name is known to have continued.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Generator, Iterable, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field

from blockstore.bounded_cache import BoundedDict
from blockstore.config import REPLY_DELAY_SECONDS_MAX

NAMES_MAX = 100_000
PRUNE_REPORTS = 25
PRUNE_SECONDS = 5.0
"""Timed-out names are kept for this long and this many reports, in case the mount was paused in a reply."""
BLOCKED_SECONDS, CONTENDED_SECONDS = 0.5, 60.0
"""After a directory's lock has blocked a notification for that long, its names are not cached for a while."""
CONTENDED_DIRECTORIES_MAX = 1_000
UNKNOWN_CHANGE = 1 << 63


@dataclass(slots=True, eq=False)
class KernelName:
    ino: int
    version: int  # Changes of the entry up to this sequence do not outdate the name. 0 if it is pending.
    until: float = -math.inf  # When it has certainly timed out.
    threads: dict[int, float] = field(default_factory=dict[int, float])
    """The threads that may not have applied their reply, and when they certainly have. 0 is any thread."""
    is_changed: bool = False  # The entry is known to have changed, and was not just missing from a report.


@dataclass(slots=True, eq=False)
class OwnNameChange:
    """A rename or removal by this mount. Until its commit, reports cannot be told from those of others."""

    keys: tuple[bytes, ...]
    until: float  # When the kernel's names for these keys have timed out.
    is_pending: bool = True
    reports: list[tuple[bytes, int, int]] = field(default_factory=list[tuple[bytes, int, int]])


class KernelNames:
    def __init__(self, is_own: Callable[[int], bool]) -> None:
        """`is_own` tells whether this mount made the change with a sequence."""
        self.sequence = 0
        """The sequence of the last report."""
        self.replies: dict[int, KernelName] = {}
        """The name that each thread was given in reply to its last request."""
        self.on_work: Callable[[], None] = lambda: None
        """Called when there are names to expire, or when more can be confirmed without a new report."""
        self._is_own = is_own
        self._names: dict[bytes, KernelName] = {}
        self._outdated: dict[bytes, int] = {}  # The last sequence at which each name was certainly right.
        self._own_changes: list[OwnNameChange] = []
        self._contended: BoundedDict[bytes, float] = BoundedDict(CONTENDED_DIRECTORIES_MAX)
        self._pruned_at, self._n_reports = -math.inf, 0

    # --- replies

    def grant(
        self, key: bytes, ino: int, version: int, thread: int | None, now: float, until: float
    ) -> float:
        """Return the timeout for a name that the mount may trust before `until`. Reply immediately.

        `thread` is None if the caller holds the directory's lock, which orders the reply and notifications.
        """
        name = self._names.get(key) or KernelName(ino, version)
        if (
            until <= now
            or name.ino != ino
            or key in self._outdated
            or (len(self._names) >= NAMES_MAX and key not in self._names)
            or now < self._contended.get(key[:9], now)
            or any(key in change.keys for change in self._own_changes)
        ):
            return 0.0
        self._names[key], name.until = name, max(name.until, until + REPLY_DELAY_SECONDS_MAX)
        if thread is not None:
            self.on_continued(thread)
            name.threads[thread] = now + REPLY_DELAY_SECONDS_MAX
            if thread:
                self.replies[thread] = name
        return until - now

    def list_keys(self) -> list[bytes]:
        """Return the names that the kernel may have, or that this mount is changing."""
        return [*self._names, *(key for change in self._own_changes for key in change.keys)]

    def on_continued(self, thread: int) -> None:
        """Record that a thread has applied its last reply."""
        if (name := self.replies.pop(thread, None)) is not None:
            name.threads.pop(thread, None)

    # --- changes

    def on_report(self, changed: Iterable[tuple[bytes, int]] | None, sequence: int, now: float) -> None:
        """Process the keys that have changed since the last report, or None if they are unknown."""
        held = {key: change for change in self._own_changes if change.is_pending for key in change.keys}
        if changed is None:
            changed = dict.fromkeys((*self._names, *held), UNKNOWN_CHANGE).items()
        for key, last in changed:
            if key in self._names and last <= self._names[key].version:
                continue
            if key in held:
                held[key].reports.append((key, last, self.sequence))
            elif key in self._names:
                self._note_change(key, last, self.sequence)
        self.sequence, self._n_reports = sequence, self._n_reports + 1
        if self._n_reports >= PRUNE_REPORTS and now >= self._pruned_at + PRUNE_SECONDS:
            self._prune(now)

    def _note_change(self, key: bytes, last: int, since: int) -> None:
        name = self._names.get(key)
        if name is None or last <= name.version:
            return
        if not name.version and self._is_own(last):  # Its batch has been stored.
            name.version = last
        else:
            name.is_changed |= last != UNKNOWN_CHANGE
            self._outdated[key] = min(since, self._outdated.get(key, since))
            self.on_work()

    def _prune(self, now: float) -> None:
        names, before = self._names.items(), self._pruned_at
        self._names = {key: name for key, name in names if name.until > before or key in self._outdated}
        for thread in [thread for thread, name in self.replies.items() if name.threads[thread] <= now]:
            self.on_continued(thread)
        self._pruned_at, self._n_reports = now, 0

    @contextmanager
    def changing(self, *keys: bytes) -> Generator[OwnNameChange]:
        """Grant none of these names while the mount handles a request that renames or removes them."""
        timeouts = [self._names[key].until for key in keys if key in self._names]
        change = OwnNameChange(keys, max(timeouts, default=-math.inf), is_pending=bool(timeouts))
        self._own_changes.append(change)
        try:
            yield change
        finally:
            self._own_changes.remove(change)
            self._apply_held_reports(change)

    def on_committed(
        self, change: OwnNameChange, sequence: int, inos: Mapping[bytes, int], moves: Mapping[bytes, bytes]
    ) -> None:
        """Follow the kernel, which will move its names with their timeouts, and drop the others.

        `inos` holds what each key referred to before the commit, or 0. `moves` maps old keys to new ones.
        """
        cached = {key: self._names.pop(key) for key in change.keys if key in self._names}
        right_at = [self._outdated.pop(key) for key in change.keys if key in self._outdated]
        if all(name.ino == inos[key] for key, name in cached.items()):
            for key in cached.keys() & moves.keys():
                name = cached[key]
                self._names[moves[key]] = KernelName(name.ino, sequence, name.until, name.threads)
        else:  # The kernel still has a name that another client has changed, and may move it to either key.
            since = min((self.sequence, *right_at, *(since for _, _, since in change.reports)))
            until = max(name.until for name in cached.values())
            applied_at = max(
                (at for name in cached.values() for at in name.threads.values()), default=-math.inf
            )
            for key in change.keys:
                self._names[key] = KernelName(0, 0, until, {0: applied_at}, is_changed=True)
                self._outdated[key] = since
        if right_at or self._outdated:
            self.on_work()
        self._apply_held_reports(change)

    def _apply_held_reports(self, change: OwnNameChange) -> None:
        reports, change.reports, change.is_pending = change.reports, [], False
        for report in reports:
            self._note_change(*report)
            self.on_work()

    # --- expiry

    @property
    def has_outdated(self) -> bool:
        return bool(self._outdated)

    def find_confirmed(self, now: float) -> int:
        """Return the sequence up to which no change outdates a name that the kernel may have."""
        held = (since for own in self._own_changes if now < own.until for _, _, since in own.reports)
        cached = (since for key, since in self._outdated.items() if now < self._names[key].until)
        return min((self.sequence, *held, *cached))

    def find_awaited_threads(self) -> set[int]:
        """Return the threads that delay a notification."""
        return {thread for key in self._outdated for thread in self._names[key].threads if thread}

    def take_expirable(self, now: float, *, only_changed: bool) -> dict[bytes, KernelName]:
        """Return the names of which the kernel can be notified now. Pass them to `on_expired` afterward.

        With `only_changed`, the names that may still be right are left to time out.
        """
        expirable: dict[bytes, KernelName] = {}
        for key in list(self._outdated):
            name = self._names[key]
            if only_changed and not name.is_changed:
                if now >= name.until:
                    del self._names[key], self._outdated[key]
            elif all(at <= now for at in name.threads.values()):
                expirable[key] = name
        return expirable

    def on_expired(self, names: Mapping[bytes, KernelName], began: float, now: float) -> None:
        """Record that the notifications which were started at `began` have taken effect."""
        for key, name in names.items():
            if name.is_changed and now - began > BLOCKED_SECONDS:
                self._contended.keep(key[:9], now + CONTENDED_SECONDS)
            if self._names.get(key) is name:
                del self._names[key], self._outdated[key]
