"""How much of a directory the mount prefetches for different patterns of lookups."""

from __future__ import annotations

import random
from collections.abc import Iterable

import pytest

from blockstore.gateway.fuse.cache import stat_ahead
from blockstore.gateway.fuse.cache.stat_ahead import StatAhead

N_NAMES = 50_000


def look_up(policy: StatAhead, numbers: Iterable[int], now: float = 0.0) -> tuple[int, int]:
    """Look up names with an empty cache, and return the numbers of requests and of prefetched entries."""
    cached, n_requests, n_entries = set[bytes](), 0, 0
    for number in numbers:
        if (key := b"%05d" % number) in cached:
            policy.note_hit(1, key)
            continue
        if page := policy.begin_page(1):
            start = int(page[0] or 0)
            end = min(start + page[1], N_NAMES)
            added = {b"%05d" % other for other in range(start, end)} - cached
            policy.end_page(1, added, b"%05d" % end if end < N_NAMES else b"", now)
            cached |= added
            n_requests, n_entries = n_requests + 1, n_entries + end - start
        policy.note_miss(1, key, now)
        n_requests += 1
    return n_requests, n_entries


@pytest.mark.parametrize(("is_random", "requests_per_name"), [(False, 0.003), (True, 0.07)])
def test_directory_is_fetched_once(is_random, requests_per_name) -> None:
    numbers = random.Random(1).sample(range(N_NAMES), N_NAMES) if is_random else range(N_NAMES)
    n_requests, n_entries = look_up(StatAhead(), numbers)
    assert n_requests < requests_per_name * N_NAMES
    assert n_entries <= N_NAMES + stat_ahead.PAGE_ENTRIES_MAX


@pytest.mark.parametrize("numbers", [[1, 2, 3], [7] * 100])
def test_few_names_prefetch_nothing(numbers) -> None:
    assert look_up(StatAhead(), numbers) == (len(numbers), 0)


def test_unused_entries_stop_the_scan() -> None:
    assert 0 < look_up(StatAhead(), range(10_000, 0, -1))[1] <= 1_024


def test_unused_entries_are_bounded_until_they_expire(monkeypatch) -> None:
    monkeypatch.setattr(stat_ahead, "UNUSED_ENTRIES_MAX", 100)
    policy = StatAhead()
    for now in (0.0, stat_ahead.SCAN_SECONDS):
        assert 0 < look_up(policy, range(1_000, 0, -1), now)[1] <= 100
