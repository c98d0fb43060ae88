"""Deletions, reused names, holds and undo snapshots between two sites."""

from __future__ import annotations

import math
import shutil

import pytest
import trio

from blockstore import Expiry
from blockstore.client.history import fetch_snapshots
from blockstore.codec.messages import ListKeys, VolumeInfo
from blockstore.errors import InvalidRequest, Unavailable
from blockstore.expiry.control_requests import register
from blockstore.expiry.job import visit_bucket
from blockstore.expiry.undo_log import UNDO_LOG
from blockstore.mirroring.copying import copier
from tests.support.calendar_days import DAY_SECONDS, days
from tests.support.snapshot_sites import create_sites, pair_sites, sites, switch_over
from tests.support.waiting import LIMIT_SECONDS

__all__ = ["days", "sites"]


async def expire(site, days, name: str) -> None:
    await site.bucket.put(name, b"expired")
    await site.bucket.set_rules([Expiry(days=1)])
    days.advance(2)
    assert (await site.bucket.expire()).objects == 1


async def test_undo_snapshots_and_their_logs_go_with_the_primarys(sites, days) -> None:
    berlin, munich = sites
    for name in "ab":
        await expire(berlin, days, name)
        await munich.sync()
        assert await munich.holds() == await berlin.holds()
        assert len((await munich.session.fetch_page(ListKeys(UNDO_LOG), LIMIT_SECONDS)).entries) == 1


async def test_an_rm_snapshot_expires_after_a_switchover(sites, days) -> None:
    berlin, munich = sites
    name = "before-rm-20260101-000000-0123abcd"
    await berlin.bucket.snapshot(name)
    await register(berlin.session, LIMIT_SECONDS)
    await switch_over(berlin, munich)
    assert name in await munich.holds()
    days.advance(8)
    await visit_bucket(munich.store, "data", (await munich.session.fetch_view(LIMIT_SECONDS)).volume)
    assert name not in await munich.holds()


async def test_expiry_is_undone_once_after_a_switchover(sites, days) -> None:
    berlin, munich = sites
    await expire(berlin, days, "a")
    await switch_over(berlin, munich)
    await munich.bucket.undo_expiry()
    assert await munich.bucket.get("a") == b"expired"
    await munich.bucket.delete("a")
    await switch_over(munich, berlin)
    await berlin.bucket.undo_expiry()
    assert [info async for info in berlin.bucket.list()] == []


async def test_a_forced_promotion_has_the_published_undo_log(sites, days, monkeypatch) -> None:
    async def fail(*args, **options):
        raise Unavailable("cut")

    berlin, munich = sites
    await expire(berlin, days, "a")
    await munich.sync()
    await berlin.bucket.undo_expiry()
    monkeypatch.setattr(copier, "publish", fail)
    with pytest.raises(Unavailable):
        await munich.sync()
    await munich.store.promote("data", force=True)
    await munich.bucket.undo_expiry()
    assert await munich.bucket.get("a") == b"expired"


async def test_only_copied_snapshots_are_deleted_after_the_delay(sites, days) -> None:
    berlin, munich = sites
    await berlin.take("gone", "held", "stays")
    await berlin.hold("stays")
    await munich.sync()
    await munich.take("local")
    await munich.hold("held")
    await berlin.delete("gone", "held")
    await munich.sync()
    days.advance(30)
    await munich.add_mirror(delete_snapshots_after=DAY_SECONDS)
    await munich.sync()
    days.advance(0.9)
    before = [(await site.session.request(VolumeInfo(), LIMIT_SECONDS)).facts["sequence"] for site in sites]
    await munich.sync()
    assert before == [
        (await site.session.request(VolumeInfo(), LIMIT_SECONDS)).facts["sequence"] for site in sites
    ]
    days.advance(0.2)
    assert (await munich.add_mirror(delete_snapshots_after=math.inf)).delete_snapshots_after is None
    await munich.sync()
    assert "gone" in await munich.holds()
    await munich.add_mirror(delete_snapshots_after=DAY_SECONDS)
    for invalid in (-1, math.nan, "1d", False):
        with pytest.raises(InvalidRequest):
            await munich.add_mirror(delete_snapshots_after=invalid)
    assert (await munich.add_mirror()).delete_snapshots_after == DAY_SECONDS
    await munich.sync()
    assert await munich.holds() == {"held": True, "stays": True, "local": False}


async def test_a_reused_name_means_the_newest_snapshot(sites) -> None:
    berlin, munich = sites
    for day in (b"monday", b"tuesday", b"wednesday"):
        await berlin.delete(*await berlin.holds())
        await berlin.bucket.put("day", day)
        await berlin.take("nightly")
        result = await munich.sync()
        [status] = await munich.store.mirrors()
        assert not status.renamed
    assert result.snapshots[0] == "nightly"
    shown = [("+" in name, await (await munich.bucket.at(name)).get("day")) for name in await munich.holds()]
    assert shown == [(True, b"monday"), (True, b"tuesday"), (False, b"wednesday")]


async def test_holds_are_copied_and_local_ones_are_never_released(sites) -> None:
    berlin, munich = sites
    names = "copied", "before", "after"
    await berlin.take(*names)
    await munich.sync()
    await munich.hold("before")
    await berlin.hold(*names)
    await munich.sync()
    assert await munich.holds() == dict.fromkeys(names, True)
    await munich.hold("after")
    await switch_over(berlin, munich)
    await switch_over(munich, berlin)
    await berlin.hold(*names, held=False)
    await munich.sync()
    assert await munich.holds() == {"copied": False, "before": True, "after": True}


async def test_a_former_primary_follows_deletions_from_the_switchover_on(sites) -> None:
    berlin, munich = sites
    await pair_sites(berlin, munich, delete_snapshots_after=0)
    await berlin.take("a", "b", "only-berlin")
    await berlin.hold("a")
    await munich.sync()
    await munich.delete("only-berlin")
    await switch_over(berlin, munich)
    await munich.hold("a", held=False)
    await munich.delete("a")
    await switch_over(munich, berlin)
    await berlin.delete("b")
    await munich.sync()
    assert (await berlin.holds(), await munich.holds()) == ({"only-berlin": False}, {})


@pytest.mark.parametrize("is_forced", [False, True])
async def test_what_a_restore_lost_stays_at_the_mirror(tmp_path, monkeypatch, is_forced) -> None:
    berlin, munich = create_sites(tmp_path, monkeypatch)
    async with munich.open():
        async with berlin.open():
            await pair_sites(berlin, munich, delete_snapshots_after=0)
            await berlin.take("common", "held-later")
        shutil.copytree(berlin.path, tmp_path / "image")
        async with berlin.open():
            await berlin.take("lost", "lost-held")
            await berlin.hold("held-later", "lost-held")
            await munich.sync()
        shutil.rmtree(berlin.path)
        (tmp_path / "image").rename(berlin.path)
        async with berlin.open():
            for _ in range(12):
                await berlin.bucket.put("key", b"")
            if is_forced:
                await berlin.store.demote("data")
                await berlin.store.promote("data", force=True)
            assert (await munich.sync()).diverged
            await berlin.delete("common")
            await munich.sync()
        assert await munich.holds() == {"held-later": True, "lost": False, "lost-held": True}
        assert (await munich.store.mirrors())[0].diverged


async def fill(site, prefix: str) -> None:
    """Take snapshots until the volume has 3,000."""
    n_free = 3_000 - len(await fetch_snapshots(site.session, LIMIT_SECONDS))
    async with trio.open_nursery() as nursery:
        for first in range(30):
            nursery.start_soon(site.take, *(f"{prefix}{n}" for n in range(first, n_free, 30)))


async def test_full_volumes_copy_and_change_roles(sites) -> None:
    berlin, munich = sites
    await munich.sync()
    await fill(munich, "m")
    await berlin.take(*(f"named{n}" for n in range(17)))
    await berlin.bucket.put("key", b"copied")
    for _ in range(2):
        with pytest.raises(InvalidRequest, match="named8"):
            await munich.sync()
    assert (await munich.store.mirrors())[0].snapshot_count == 3_008
    await munich.delete(*(f"m{n}" for n in range(9)))
    assert (await munich.sync()).snapshots[:-1] == tuple(f"named{n}" for n in range(8, 17))
    await fill(berlin, "b")
    await munich.store.promote("data", force=True)
    assert (await berlin.sync()).diverged
    await switch_over(munich, berlin)
    await berlin.bucket.put("later", b"too")
    await munich.sync()
    await berlin.store.demote("data")
    await munich.store.promote("data")
    assert await munich.bucket.read_many(["key", "later"]) == [b"copied", b"too"]
