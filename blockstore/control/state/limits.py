"""Limits on the bytes and the number of the volumes whose names match a pattern (docs/design/scopes.md).

The number is exact, because every transaction that creates a volume compares the volume counter. The bytes
are the sum of the owners' reports. This module performs no I/O.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Final

from msgspec.structs import replace

from blockstore.codec.files.control_record import LimitRecord, Transaction
from blockstore.codec.messages import LimitView, SetLimit, SpaceReport
from blockstore.codec.scope import check_pattern, matches
from blockstore.control.state.transaction_builder import TransactionBuilder
from blockstore.control.state.views import Views, limit_key, name_key
from blockstore.errors import InvalidRequest, NotFound, limit_exceeded
from blockstore.ids import GiB, MiB, RequestId
from blockstore.runtime.interfaces import EMBEDDED

LIMITS_MAX: Final = 500
"""Each limit can add about 100 bytes to a heartbeat."""
UPDATES_MAX: Final = 100
VALUE_MAX: Final = (1 << 63) - 1
HEADROOM_BYTES_MIN: Final = 128 * MiB
HEADROOM_BYTES_MAX: Final = 2 * GiB


def count_volumes(views: Views, pattern: str) -> int:
    """Return the number of volumes that match the pattern. Deleted parents do not count."""
    if not pattern.endswith("*"):
        return int(views.volume_by_name(pattern) is not None)
    n_internal = sum(name.startswith(pattern[:-1]) for name in views.internal_names())
    return views.state.count(name_key(pattern[:-1])) - n_internal


def check_volume_count(views: Views, name: str) -> None:
    """Raise LimitExceeded unless every limit on the name admits another volume."""
    for limit in views.limits():
        if limit.n_volumes is not None and matches(limit.pattern, name):
            n_volumes = count_volumes(views, limit.pattern)
            if n_volumes >= limit.n_volumes:
                raise limit_exceeded(limit.pattern, "volumes", limit.n_volumes)


def list_limits(views: Views, reports: Iterable[SpaceReport]) -> tuple[LimitView, ...]:
    """Return the limits with their usage, according to the reports of the live owners."""
    return tuple(
        LimitView(
            limit.pattern, limit.n_bytes, limit.n_volumes, n_bytes, n_volumes, limit.is_reached,
            n_measured >= n_volumes,
        )
        for limit, n_bytes, n_measured, n_volumes in _sum_reports(views, reports)
    )  # fmt: skip


def find_headroom(limit_bytes: int | None, used_bytes: int) -> int | None:
    """Return the bytes that clients may buffer, or None if there is plenty of room.

    Half of the room is left to writes that are not reported yet. Powers of two keep the record stable.
    """
    if limit_bytes is None or (n_bytes := (limit_bytes - used_bytes) // 2) >= HEADROOM_BYTES_MAX:
        return None
    return 1 << (n_bytes.bit_length() - 1) if n_bytes >= HEADROOM_BYTES_MIN else 0


def find_updates(views: Views, reports: Iterable[SpaceReport]) -> Iterator[LimitRecord]:
    """Yield the new records of the limits whose state has changed.

    A volume may be missing from the reports, or appear in two of them, while its owner changes. A sum with
    gaps can only prove that there is less room, and a sum with repetitions only that there is more.
    """
    reports, undo_bytes = list(reports), Counter[str]()
    for usage in (usage for report in reports for usage in report.limits):
        undo_bytes[usage.pattern] += usage.undo_bytes
    for limit, n_bytes, n_measured, n_volumes in _sum_reports(views, reports):
        room = math.inf if limit.n_bytes is None else limit.n_bytes - n_bytes
        is_crowded, headroom = 0 < room <= undo_bytes[limit.pattern], find_headroom(limit.n_bytes, n_bytes)
        new = replace(limit, is_reached=room <= 0, headroom=headroom, is_crowded=is_crowded)
        has_less_room = _rank_room(new) < _rank_room(limit)
        if new != limit and (n_measured <= n_volumes if has_less_room else n_measured >= n_volumes):
            yield new


def _rank_room(limit: LimitRecord) -> tuple[int, bool]:
    room = -1 if limit.is_reached else VALUE_MAX if limit.headroom is None else limit.headroom
    return room, not limit.is_crowded


def _sum_reports(views: Views, reports: Iterable[SpaceReport]) -> Iterator[tuple[LimitRecord, int, int, int]]:
    """Yield each limit with its reported bytes, and the numbers of its measured and existing volumes."""
    n_bytes, n_measured = Counter[str](), Counter[str]()
    for report in reports:
        for usage in report.limits:
            n_bytes[usage.pattern] += usage.n_bytes
            n_measured[usage.pattern] += usage.n_volumes
    for limit in views.limits():
        yield limit, n_bytes[limit.pattern], n_measured[limit.pattern], count_volumes(views, limit.pattern)


# --- transactions


def set_limit(views: Views, message: SetLimit) -> Transaction:
    """Build a transaction that replaces or removes a limit."""
    pattern, existing = message.pattern, views.limit(message.pattern)
    check_pattern(pattern)
    if any(
        node.host == EMBEDDED for node in views.nodes()
    ):  # A program may exit before its bytes are summed.
        raise InvalidRequest("Limits need a cluster.").with_remedy(
            "In an embedded store, use `blockstore bucket set-quota` or `blockstore fs set-quota`."
        )
    draft = TransactionBuilder(views)
    draft.take_ids("volume", 0)  # A creation that was built without this limit must conflict.
    values = [value for value in (message.n_bytes, message.n_volumes) if value is not None]
    if not values:
        if existing is None:
            raise NotFound(f"limit for the pattern {pattern!r}", "limit", pattern)
        draft.delete(limit_key(pattern))
        return draft.finish(message.request)
    if not all(0 < value <= VALUE_MAX for value in values):
        raise InvalidRequest(f"A limit must be between 1 and {VALUE_MAX:,}.")
    if existing is None and len(views.limits()) >= LIMITS_MAX:
        raise InvalidRequest(f"A cluster can have at most {LIMITS_MAX} limits.")
    is_reached = (
        existing is not None
        and existing.is_reached
        and (message.n_bytes or VALUE_MAX) <= (existing.n_bytes or VALUE_MAX)
    )
    headroom = None if message.n_bytes is None else 0
    draft.put(
        limit_key(pattern), LimitRecord(pattern, message.n_bytes, message.n_volumes, is_reached, headroom)
    )
    return draft.finish(message.request)


def update_limits(
    views: Views, reports: Iterable[SpaceReport], next_request: Callable[[], RequestId]
) -> Transaction | None:
    """Build a transaction that records the state of the limits, or return None if nothing has changed."""
    draft, updates = TransactionBuilder(views), list(islice(find_updates(views, reports), UPDATES_MAX))
    for limit in updates:
        draft.put(limit_key(limit.pattern), limit)
    return draft.finish(next_request()) if updates else None
