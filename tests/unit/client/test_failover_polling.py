"""How soon a client finds a new owner, and how many lookups that costs the control plane."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

import pytest
import trio

from blockstore.api.bucket import Bucket
from blockstore.client.cluster import HEDGE_SECONDS
from blockstore.client.failover_polling import _SLEEP_SECONDS_MIN, POLL_SECONDS
from blockstore.codec import messages as m
from blockstore.errors import Unavailable
from blockstore.ids import NodeId
from tests.unit.client.fake_store import FakeStore

IN_VIRTUAL_TIME = True  # read by conftest.py

FAULTS = pytest.mark.parametrize("fault", ["killed", "paused"])


async def fail_owner(bucket: Bucket, fake: FakeStore, fault: str) -> None:
    await bucket.put("x", b"1")
    if fault == "killed":
        fake.kill(NodeId(2))
    else:
        fake.paused.add(NodeId(2))


async def count_lookups(bucket: Bucket, fake: FakeStore, n_requests: int, start: float, end: float) -> int:
    """Return the lookups between `start` and `end` seconds after concurrent puts began."""

    async def put() -> None:
        with suppress(Unavailable):
            await bucket.put("x", b"2", timeout=end + 1)

    async with trio.open_nursery() as nursery:
        for _ in range(n_requests):
            nursery.start_soon(put)
        await trio.sleep(start)
        fake.heard.clear()
        await trio.sleep(end - start)
        return sum(isinstance(message, m.FetchView) for _, message in fake.heard)


@FAULTS
@pytest.mark.parametrize("n_requests", [1, 20])
@pytest.mark.parametrize("moved_after", [0.68, 0.75, 0.82, 1.1])
async def test_all_waiting_requests_follow_a_failover_promptly(
    bucket: Bucket, fake: FakeStore, fault: str, n_requests: int, moved_after: float
) -> None:
    await fail_owner(bucket, fake, fault)
    async with trio.open_nursery() as nursery:
        for number in range(n_requests):
            nursery.start_soon(partial(bucket.put, str(number), b"2"))
        await trio.sleep(moved_after)
        fake.move("photos", 3)
        moved = trio.current_time()
    # The next poll finds the new owner. A request that needs a lookup during that of another pauses once.
    pause_seconds = HEDGE_SECONDS if n_requests > 1 else 0
    assert trio.current_time() - moved <= POLL_SECONDS + _SLEEP_SECONDS_MIN + pause_seconds


@FAULTS
async def test_long_outage_causes_only_a_few_lookups_per_second(
    bucket: Bucket, fake: FakeStore, fault: str
) -> None:
    await fail_owner(bucket, fake, fault)
    assert await count_lookups(bucket, fake, 1, 1.3, 21.3) <= 5 * 20


@FAULTS
async def test_concurrent_requests_share_their_polls(bucket: Bucket, fake: FakeStore, fault: str) -> None:
    """Each request also makes up to four ordinary lookups. Separate polls would add 24 each."""
    await fail_owner(bucket, fake, fault)
    assert await count_lookups(bucket, fake, 20, 0.6, 1.2) <= 20 * 4 + 24


@FAULTS
async def test_slow_control_plane_is_polled_no_faster_than_ordinary_retries(
    bucket: Bucket, fake: FakeStore, fault: str
) -> None:
    await fail_owner(bucket, fake, fault)
    fake.slow[m.FetchView] = 0.05
    assert await count_lookups(bucket, fake, 1, 0.6, 1.2) <= 3


async def test_busy_owner_causes_no_lookups(bucket: Bucket, fake: FakeStore) -> None:
    await bucket.put("x", b"1")
    fake.fail_next(m.Put, *["busy"] * 20)
    assert await count_lookups(bucket, fake, 1, 0.0, 1.2) == 0
