"""The gateway's cache of bucket settings: expiry, races, outages and anonymous requests."""

from __future__ import annotations

from collections import Counter
from types import SimpleNamespace

import pytest
import trio

from blockstore.codec.messages import BucketSettings, BucketSettingView
from blockstore.errors import NotFound, Unavailable
from blockstore.gateway.objects import bucket_settings
from blockstore.gateway.objects.bucket_settings import BucketSetting, BucketSettingsCache
from blockstore.gateway.objects.buckets import BucketCache, OpenBucket

PUBLIC = {"policy": BucketSetting("public", False)}


class Control:
    """A fake store with one bucket, `photos`. A response takes `delay` seconds of virtual time to arrive."""

    def __init__(self) -> None:
        self.volume, self.revision, self.values = 1, 1, {"policy": "public"}
        self.calls = Counter[str]()
        self.delay, self.has_lost_quorum, self.loses_responses = 0.01, False, False
        self._ready = SimpleNamespace(cluster=self, find_session=lambda view: view)

    async def buckets(self, timeout):
        self.calls["list"] += 1
        await trio.sleep(self.delay)
        return [SimpleNamespace(name="photos")]

    async def bucket(self, name):
        self.calls["open"] += 1
        if name != "photos":
            raise NotFound(name, "bucket", name)
        return SimpleNamespace(_view=SimpleNamespace(name=name, volume=self.volume))

    async def fetch(self, name, volume, timeout):
        self.calls["fetch"] += 1
        if self.has_lost_quorum:
            await trio.sleep(timeout)
            raise Unavailable("There is no leader.")
        if volume != self.volume:
            raise NotFound(name, "bucket", name)
        response = self._state()
        await trio.sleep(self.delay)
        return response

    async def set(self, bucket, volume, name, value, timeout):
        self.revision += 1
        self.values = {} if value is None else {name: value}
        if self.loses_responses:
            raise Unavailable("The response was lost.")
        return self._state()

    def _state(self):
        views = tuple(BucketSettingView(name, value, False) for name, value in self.values.items())
        return BucketSettings(self.revision, views)


@pytest.fixture
def control(monkeypatch) -> Control:
    monkeypatch.setattr(bucket_settings, "fetch_bucket_settings", Control.fetch)
    monkeypatch.setattr(bucket_settings, "set_bucket_setting", Control.set)
    return Control()


@pytest.fixture
def cache(control) -> BucketSettingsCache:
    return BucketSettingsCache(control)


@pytest.fixture
def photos(control) -> OpenBucket:
    return OpenBucket(None, SimpleNamespace(name="photos", volume=1))


async def test_a_change_elsewhere_takes_three_seconds_at_most(autojump_clock, control, cache, photos) -> None:
    async with trio.open_nursery() as nursery:
        for _ in range(50):
            nursery.start_soon(cache.find, photos)
    await BucketSettingsCache(control).change(photos, "policy", None)
    assert await cache.find(photos) == PUBLIC
    assert control.calls["fetch"] == 1
    await trio.sleep(3)
    assert await cache.find(photos) == {}


async def test_a_recheck_sees_a_change_but_is_rate_limited(autojump_clock, control, cache, photos) -> None:
    await cache.find(photos)
    await BucketSettingsCache(control).change(photos, "policy", None)
    for _ in range(50):
        assert await cache.recheck(photos) == {}
    assert control.calls["fetch"] == 2


async def test_a_slow_lookup_does_not_undo_a_change(autojump_clock, control, cache, photos) -> None:
    control.delay = 0.5
    async with trio.open_nursery() as nursery:
        nursery.start_soon(cache.find, photos)
        await trio.sleep(0.1)
        await cache.change(photos, "policy", None)
    assert await cache.find(photos) == {}


async def test_a_change_with_an_unknown_outcome_is_looked_up(autojump_clock, control, cache, photos) -> None:
    await cache.find(photos)
    control.loses_responses = True
    with pytest.raises(Unavailable):
        await cache.change(photos, "policy", None)
    assert await cache.find(photos) == {}


async def test_settings_outlast_an_outage_by_fifteen_minutes(autojump_clock, control, cache, photos) -> None:
    await cache.find(photos)
    control.has_lost_quorum = True
    await trio.sleep(14 * 60)
    for _ in range(20):
        assert await cache.find(photos) == await cache.recheck(photos) == PUBLIC
    assert control.calls["fetch"] == 2
    await trio.sleep(60)
    for lookup in (cache.find, cache.recheck, cache.fetch):
        with pytest.raises(Unavailable):
            await lookup(photos)
    control.has_lost_quorum = False
    assert await cache.find(photos) == PUBLIC


async def test_a_new_bucket_never_gets_the_settings_of_its_namesake(autojump_clock, control, cache) -> None:
    buckets = BucketCache(control)
    old = await buckets.find("photos")
    assert await cache.find(old) == PUBLIC
    control.volume, control.values = 2, {}
    assert await cache.find(await BucketCache(control).find("photos")) == {}
    await trio.sleep(3)
    with pytest.raises(NotFound):
        await cache.find(old)
    assert await buckets.use("photos", cache.find, is_repeatable=True) == {}


async def test_invented_names_cost_one_listing_per_second(autojump_clock, control, cache) -> None:
    buckets = BucketCache(control)
    for number in range(300):
        with pytest.raises(NotFound):
            await buckets.use(f"invented-{number}", cache.find, is_anonymous=True)
        await trio.sleep(0.01)
    assert control.calls == {"list": 3}
    assert await buckets.use("photos", cache.find, is_anonymous=True) == PUBLIC


async def test_last_known_settings_outlast_any_outage(autojump_clock, control, cache, photos) -> None:
    await cache.find_last_known(photos)
    control.has_lost_quorum, control.values = True, {}
    await trio.sleep(3_600)
    with trio.fail_after(2):
        for _ in range(20):
            assert await cache.find_last_known(photos) == PUBLIC
    with pytest.raises(Unavailable):
        await BucketSettingsCache(control).find_last_known(photos)
    control.has_lost_quorum = False
    assert await cache.find_last_known(photos) == {}
