"""A pair that runs unattended, with hourly snapshots, daily expiry and a delay of seven days."""

from __future__ import annotations

import trio

from blockstore import Expiry
from blockstore.client.history import fetch_snapshots
from blockstore.codec.messages import ListKeys, VolumeInfo
from tests.support.calendar_days import days
from tests.support.snapshot_sites import pair_sites, sites
from tests.support.waiting import LIMIT_SECONDS

__all__ = ["days", "sites"]


OBJECT_BYTES = 4_096
DELAY_HOURS = 7 * 24


async def count_bytes(site) -> int:
    """Return the size of the distinct versions that the bucket and its snapshots retain."""
    sizes = {}
    for at in (0, *(record.sequence for record in await fetch_snapshots(site.session, LIMIT_SECONDS))):
        page = await site.session.fetch_page(ListKeys(at=at), LIMIT_SECONDS)
        assert not page.more
        sizes |= {(entry.key, entry.sequence): entry.size for entry in page.entries}
    return sum(sizes.values())


async def run_unattended(sites, days, n_days: int) -> None:
    berlin, munich = sites
    await pair_sites(berlin, munich, delete_snapshots_after=DELAY_HOURS * 3_600)
    await berlin.bucket.set_rules([Expiry(days=3)])
    for hour in range(n_days * 24):
        await berlin.bucket.put(f"log/{hour}", bytes(OBJECT_BYTES))
        await berlin.take(f"hour-{hour}")
        if hour >= 24:
            await berlin.delete(f"hour-{hour - 24}")
        if hour % 24 == 0:
            await berlin.bucket.expire()
        if hour % 6 == 5:
            await munich.sync()
        days.advance(1 / 24)
    counts = [len(await site.bucket.snapshots()) for site in sites]
    sizes = [await count_bytes(site) for site in sites]
    print(f"snapshots: {counts}, bytes: {sizes}")
    assert DELAY_HOURS < counts[1] <= 1.2 * counts[0] + DELAY_HOURS
    assert sizes[1] <= 1.2 * sizes[0] + DELAY_HOURS * OBJECT_BYTES
    with trio.fail_after(LIMIT_SECONDS):  # The owner frees deleted versions in the background.
        while (await munich.session.request(VolumeInfo(), LIMIT_SECONDS)).facts["live_bytes"] != sizes[1]:
            await munich.sync()


async def test_a_month_leaves_the_mirror_bounded(sites, days) -> None:
    await run_unattended(sites, days, 30)
