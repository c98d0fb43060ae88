"""Snapshot selection, diffs between snapshots, and the version history of an object.

These functions operate on sessions, so the async and blocking APIs share them.
"""

from __future__ import annotations

import re
import time
from collections.abc import Sequence
from datetime import datetime
from itertools import compress
from typing import Self

from blockstore.client.equality import compare_values, may_be_equal
from blockstore.client.session import VolumeSession
from blockstore.client.timeouts import TimeLimit
from blockstore.codec.messages import (
    ChangePage,
    KeyHistory,
    KeyVersion,
    ListChanges,
    SnapshotAlias,
    SnapshotCreate,
    SnapshotList,
    SnapshotRecord,
)
from blockstore.errors import AlreadyExists, InvalidRequest, NotFound, ProtocolViolation, Unavailable
from blockstore.formatting import format_datetime
from blockstore.models.bucket import check_snapshot_name, prefix_key
from blockstore.models.object_history import Change, change_of
from blockstore.public import public

SnapshotSelector = str | datetime
"""A snapshot name, or a time that selects the newest snapshot taken at or before it."""

PAGE_CHANGES = 1_000
_SAFETY_NAME = re.compile(r"(restore|before-(restore|rollback|import|rm))-[0-9]{8}-[0-9]{6}(-[0-9a-f]+)?")
SAFETY_NAMES_MAX = 100
"""Bound on the names tried for a safety snapshot, and thus on the restores within one second."""


def choose_snapshot(
    volume: str, records: Sequence[SnapshotRecord], selector: object, kind: str = "bucket"
) -> SnapshotRecord:
    """Return the snapshot with the given name, or the newest one taken at or before the given time.

    A time never selects a safety snapshot, whose state a command replaced at once. A naive datetime is
    interpreted as local time. Raises `NotFound` if no snapshot matches.
    """
    if isinstance(selector, str):
        for record in records:
            if record.name == selector:
                return record
        raise NotFound(f"snapshot {selector!r} of {kind} {volume!r}", "snapshot", selector)
    if not isinstance(selector, datetime):
        raise InvalidRequest(
            f"Specify a snapshot by name (str) or by time (datetime), not {type(selector).__name__}."
        )
    try:
        timestamp = selector.timestamp()
    except OverflowError, ValueError:
        raise InvalidRequest(f"The time {selector.isoformat(sep=' ')} is out of range.") from None
    earlier = [
        record for record in records if record.created <= timestamp and not is_safety_snapshot(record.name)
    ]
    if not earlier:
        time = format_datetime(selector)
        error = NotFound(f"snapshot of {kind} {volume!r} taken at or before {time}")
        error.next_step = (
            "Specify a later time or a snapshot name. The snapshot list shows when each one was taken."
        )
        raise error
    return max(earlier, key=lambda record: record.sequence)


async def take_snapshot(
    session: VolumeSession, name: str, timeout: TimeLimit, *, exist_ok: bool = False
) -> SnapshotRecord:
    """Take a snapshot.

    If the name is in use, return that snapshot with `exist_ok`, or raise `AlreadyExists`.
    """
    check_snapshot_name(name)
    while True:
        try:
            return await session.request(SnapshotCreate(name), timeout)
        except AlreadyExists:
            if not exist_ok:
                raise
        for record in await fetch_snapshots(session, timeout):
            if record.name == name:
                return record  # If there is no match, it was just deleted. Try again.


async def alias_snapshot(
    session: VolumeSession, existing: SnapshotRecord, name: str, timeout: TimeLimit
) -> SnapshotRecord:
    """Atomically give a snapshot a second name with the same sequence and time, but without its hold.

    The call can be repeated, and works on a read-only volume.

    Raises:
        NotFound: The snapshot was deleted.
        PreconditionFailed: Its name now belongs to another snapshot.
        AlreadyExists: `name` belongs to a snapshot with another sequence.
    """
    return await session.request(SnapshotAlias(existing.name, existing.sequence, name), timeout)


def is_safety_snapshot(name: str) -> bool:
    """Return True for the name of a snapshot that a command took before it changed the volume."""
    return _SAFETY_NAME.fullmatch(name) is not None


async def take_safety_snapshot(
    session: VolumeSession, label: str, now: float, timeout: TimeLimit
) -> SnapshotRecord:
    """Take a safety snapshot, named after `label` and the current time."""
    stem = f"{label}-{time.strftime('%Y%m%d-%H%M%S', time.localtime(now))}"
    for number in range(1, SAFETY_NAMES_MAX):
        name = stem if number == 1 else f"{stem}-{number}"
        try:
            return await session.request(SnapshotCreate(name), timeout)
        except AlreadyExists:
            continue
    raise AlreadyExists(
        f"snapshot {stem!r}, and the {SAFETY_NAMES_MAX} numbered variants of that name are also in use",
        "snapshot",
        stem,
    )


async def fetch_group_snapshot(
    sessions: Sequence[VolumeSession], name: str, timeout: TimeLimit
) -> list[SnapshotRecord]:
    """Return each volume's snapshot called `name`, or an empty list unless every volume has one."""
    records = [
        record
        for session in sessions
        for record in await fetch_snapshots(session, timeout)
        if record.name == name
    ]
    return records if len(records) == len(sessions) else []


async def fetch_snapshots(session: VolumeSession, timeout: TimeLimit) -> list[SnapshotRecord]:
    """Return all snapshots of the volume, oldest first."""
    response = await session.request(SnapshotList(), timeout)
    return sorted(response.snapshots, key=lambda record: record.sequence)


class ChangeCursor:
    """The position in a paged diff. It holds no session, so any session can fetch the next page."""

    def __init__(self, since: SnapshotSelector, until: SnapshotSelector | None, prefix: str) -> None:
        self._selectors = since, until
        self._start = prefix_key(prefix)
        self._end = successor(self._start)
        self._between: tuple[int, int] | None = None
        self._more = True

    async def fetch(self, session: VolumeSession, timeout: TimeLimit) -> list[Change]:
        """Return the next page of changes, or an empty list at the end."""
        if self._between is None:
            records = await fetch_snapshots(session, timeout)
            since, until = self._selectors
            self._between = (
                choose_snapshot(session.name, records, since).sequence,
                0 if until is None else choose_snapshot(session.name, records, until).sequence,
            )
        while self._more:
            page = await fetch_real_changes(session, *self._between, self._start, self._end, timeout)
            self._more, self._start = bool(page.next), page.next
            if page.changes:
                return [change_of(change) for change in page.changes]
        return []


@public("blockstore.aio")
class Changes:
    """An async iterator over the changes of a diff, fetched page by page."""

    def __init__(self, session: VolumeSession, cursor: ChangeCursor, timeout: TimeLimit) -> None:
        self._session = session
        self._cursor = cursor
        self._timeout = timeout
        self._page: list[Change] = []

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Change:
        if not self._page:
            page = await self._cursor.fetch(self._session, self._timeout)
            if not page:
                raise StopAsyncIteration
            self._page = page[::-1]
        return self._page.pop()


async def fetch_changes(
    session: VolumeSession, since: int, until: int, start: bytes, end: bytes, timeout: TimeLimit
) -> ChangePage:
    """Fetch a page of the keys in [start, end) that may differ between two sequences (0: now).

    The page includes keys that were written again with the same bytes and metadata.
    """
    page = await session.request(ListChanges(since, until, start, end, PAGE_CHANGES), timeout)
    if not page.exact:  # An owner of release 0.6.0 that still counts a dead member with an older one.
        raise Unavailable(
            f"The node that serves {session.name!r} cannot list every change until it is upgraded."
        )
    if page.next and page.next <= start:
        raise ProtocolViolation(
            "Invalid response from the node that serves the volume: the listing does not advance."
        )
    return page


async def fetch_real_changes(
    session: VolumeSession, since: int, until: int, start: bytes, end: bytes, timeout: TimeLimit
) -> ChangePage:
    """Fetch a page as `fetch_changes` does, and drop the keys whose bytes and metadata prove to be equal."""
    page = await fetch_changes(session, since, until, start, end, timeout)
    keys = [
        change.key
        for change in page.changes
        if change.old is not None and change.new is not None and may_be_equal(change.old, change.new)
    ]
    verdicts = await compare_values(session, [(key, key) for key in keys], since, until, timeout)
    equal = set(compress(keys, verdicts))
    changes = tuple(change for change in page.changes if change.key not in equal)
    return ChangePage(changes, page.next, page.exact)


async def fetch_key_history(session: VolumeSession, key: bytes, timeout: TimeLimit) -> list[KeyVersion]:
    """Return a key's current and snapshotted states, newest first. The owner's `NotFound` propagates."""
    versions: list[KeyVersion] = []
    before = 0
    while True:
        page = await session.request(KeyHistory(key, before), timeout)
        versions += page.versions
        if not page.next:
            return versions
        if before and page.next >= before:
            raise ProtocolViolation(
                "Invalid response from the node that serves the volume: the listing does not advance."
            )
        before = page.next


def successor(prefix: bytes) -> bytes:
    """Return the smallest key greater than all keys that start with `prefix`, or b"" if there is none."""
    stripped = prefix.rstrip(b"\xff")
    return stripped[:-1] + bytes([stripped[-1] + 1]) if stripped else b""
