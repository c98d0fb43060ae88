"""Merging on an embedded store: races at each step, injected failures, and a comparison with a model."""

from __future__ import annotations

import random
from contextlib import suppress

import pytest
import trio

from blockstore import aio, errors
from blockstore.codec.messages import ListKeys, WriteMany
from blockstore.devices import claims, reading
from blockstore.devices.claims import fetch_use
from blockstore.devices.merging import MergeOutcome, SpanMerger
from blockstore.devices.reading import fetch_span
from blockstore.gateway.nbd.merging import BackgroundMerger
from blockstore.ids import KiB, MiB
from blockstore.models import block, span_merge
from tests.support.nbd.harness import nbd_gateway
from tests.support.waiting import async_wait_for

SIZE = 2 * MiB
MOST = b"m" * (MiB - 4 * KiB)


class FaultySession:
    """A session that runs a hook after the upload of a merge, and lets another hook send its batch."""

    def __init__(self, session, after_upload=None, commit=None):
        self._session, self._after_upload, self._commit = session, after_upload, commit

    def __getattr__(self, name):
        return getattr(self._session, name)

    async def write_extents(self, *args):
        extents = await self._session.write_extents(*args)
        if self._after_upload:
            await self._after_upload()
        return extents

    async def request(self, op, *args):
        if self._commit and isinstance(op, WriteMany) and op.conditions:
            commit, self._commit = self._commit, None
            return await commit(lambda: self._session.request(op, *args))
        return await self._session.request(op, *args)


@pytest.fixture
async def store(tmp_path):
    async with aio.open(tmp_path / "store") as opened:
        yield opened


@pytest.fixture
async def device(store):
    device = await store.create_block_device("vm", SIZE)
    await device.write(0, MOST)
    return device


async def merge(store, device, span=0, is_grace_over=False, **hooks):
    merger = SpanMerger(FaultySession(store._session("vm", "block"), **hooks), device._writer, 60)
    return await merger.merge(span, is_grace_over=is_grace_over) is not MergeOutcome.SKIPPED


async def keys_of(store, span=0):
    return await fetch_span(store._session("vm", "block"), 0, span, None)


async def wait_until_merged(store):
    await async_wait_for(lambda: keys_of(store), lambda view: view.base is not None and not view.blocks)


async def changes(device, *snapshots):
    return [(change.offset, change.length) async for change in device.diff(*snapshots)]


async def test_gateway_merges_in_the_background(store, tmp_path, monkeypatch):
    monkeypatch.setattr(span_merge, "BURST_IDLE_SECONDS", 0)
    monkeypatch.setattr(span_merge, "DEVICE_IDLE_SECONDS", 0)
    monkeypatch.setattr(span_merge, "GRACE_SECONDS", 0)
    await store.create_block_device("vm", SIZE)
    async with nbd_gateway(store, tmp_path / "gateway") as connect:
        client = await connect("vm")
        await client.write(4 * KiB, MOST)
        await wait_until_merged(store)
        assert await client.read(0, MiB) == bytes(4 * KiB) + MOST


async def test_gateway_merges_after_its_client_has_left(store, tmp_path, monkeypatch):
    for name in ("BURST_IDLE_SECONDS", "DEVICE_IDLE_SECONDS", "SPAN_IDLE_SECONDS"):
        monkeypatch.setattr(span_merge, name, 0)
    monkeypatch.setattr(span_merge, "GRACE_SECONDS", 0)
    has_left, merge_now = trio.Event(), SpanMerger.merge

    async def merge_later(*args, **kwargs):
        await has_left.wait()
        return await merge_now(*args, **kwargs)

    monkeypatch.setattr(SpanMerger, "merge", merge_later)
    device = await store.create_block_device("vm", SIZE)
    session = store._session("vm", "block")
    async with nbd_gateway(store, tmp_path / "gateway") as connect:
        client = await connect("vm")
        await client.write(0, MOST)
        await client.disconnect()
        released = await async_wait_for(lambda: fetch_use(session, None), lambda use: use.claim is None)
        has_left.set()
        await wait_until_merged(store)
        assert await fetch_use(session, None) == released
    assert await device.read(0, len(MOST)) == MOST


@pytest.mark.parametrize("is_taken_over", [False, True])
async def test_merging_after_a_release_ends_with_a_takeover(store, device, monkeypatch, is_taken_over):
    monkeypatch.setattr(span_merge, "BURST_IDLE_SECONDS", 0)
    monkeypatch.setattr(span_merge, "GRACE_SECONDS", 0)
    session, tasks = store._session("vm", "block"), []
    merger = BackgroundMerger(session, tasks.append)
    merger.note_write(device._writer, 0, len(MOST))
    await claims.release_claim(session, device._writer.token, None)
    device._writer.mark_taken_over("vm")
    merger.note_release(device._writer)
    successor = await store.block_device("vm", writable=is_taken_over)
    use = await fetch_use(session, None)
    await tasks.pop()()
    assert ((await keys_of(store)).base is None) == is_taken_over
    assert await fetch_use(session, None) == use
    assert await successor.read(0, len(MOST)) == MOST


async def test_older_client_finds_the_data_of_a_span_that_gets_its_first_base(store, device):
    """Before release 0.3.0, a listing does not look back for a base when it continues within a span."""
    op = ListKeys(block.SPAN_PREFIX, b"", b"", 1000, 0, block.block_key(0, 0), end=block.SPANS_END)
    for _ in range(2):
        assert await merge(store, device)
        page = await store._session("vm", "block").fetch_page(op, None)
        assert sum(entry.size for entry in page.entries) == len(MOST)
    base = (await keys_of(store)).base
    assert await merge(store, device, is_grace_over=True)
    view = await keys_of(store)
    assert (view.base, view.blocks) == (base, {})
    assert await device.read(0, MiB) == MOST + bytes(4 * KiB)


async def test_write_during_the_grace_period_survives(store, device):
    assert await merge(store, device)
    await device.write(0, b"new")
    assert await merge(store, device, is_grace_over=True)
    assert not (await keys_of(store)).blocks
    assert await device.read(0, 4) == b"newm"


async def test_full_write_during_the_grace_period_deletes_the_blocks(store, device):
    assert await merge(store, device)
    await device.write(0, b"n" * MiB)
    assert await (await store.block_device("vm")).read(0, MiB) == b"n" * MiB


async def test_snapshot_cancels_a_pending_merge(store, device):
    assert not await merge(store, device, after_upload=lambda: device.snapshot("idle"))
    assert not await merge(store, device)


@pytest.mark.parametrize("has_base", [False, True])
async def test_snapshot_just_before_the_commit_sees_no_change(store, device, has_base):
    if has_base:
        assert await merge(store, device)

    async def commit(send):
        await device.snapshot("before")
        return await send()

    assert await merge(store, device, is_grace_over=True, commit=commit)
    assert await changes(device, "before") == []
    await device.write(8 * KiB, b"x")
    assert await changes(device, "before") == [(8 * KiB, 4 * KiB)]


async def test_diff_reports_a_write_that_was_merged(store, device):
    await device.snapshot("before")
    await device.write(0, b"x")
    assert await merge(store, device)
    assert await merge(store, device, is_grace_over=True)
    assert await changes(device, "before") == [(0, MiB)]


async def test_write_during_the_upload_survives(store, device):
    assert not await merge(store, device, after_upload=lambda: device.write(0, b"new"))
    assert await device.read(0, 4) == b"newm"


async def test_write_waits_for_the_commit(store, device):
    async def commit(send):
        turn = device._writer.scheduler.enter(0, 4 * KiB)
        is_running = turn.is_running
        device._writer.scheduler.remove(turn, in_doubt=False)
        assert not is_running
        return await send()

    assert await merge(store, device, commit=commit)


async def test_takeover_rejects_the_merge(store, device):
    async def commit(send):
        await (await store.block_device("vm", writable=True)).write(0, b"new")
        return await send()

    with pytest.raises(errors.TakenOver):
        await merge(store, device, commit=commit)
    assert await (await store.block_device("vm")).read(0, 4) == b"newm"


async def test_full_store_leaves_no_doubt(store, device):
    async def refuse():
        raise errors.NoSpace("the store")

    with pytest.raises(errors.NoSpace):
        await merge(store, device, after_upload=refuse)
    assert device._writer.scheduler.is_certain


async def test_late_lookup_does_not_expose_the_old_base(store, device):
    await device.write(0, b"o" * MiB)
    await device.write(0, MOST)
    session, cache, part = store._session("vm", "block"), device._writer.map, block.span_range_of(0, 4 * KiB)
    old_base = (await session.fetch_entry(block.span_key(0), 0, None)).extents
    cache.clear()

    async def commit(send):
        late = cache.begin([0])
        response = await send()
        assert await device.read(0, 1) == b"m"
        cache.learn(late, 0, old_base, {}, {}, is_complete=False)
        cache.end(late)
        assert all(run.extents != old_base for run in cache.find(part) or ())
        return response

    assert await merge(store, device, commit=commit)


async def test_listing_finds_a_base_that_is_merged_between_two_pages(store, device):
    await device.write(MiB, MOST)
    session = store._session("vm", "block")
    _, start = await reading.fetch_versions(session, 0, block.span_key(0), block.SPANS_END, None, 255)
    assert await merge(store, device, 1)
    assert await merge(store, device, 1, is_grace_over=True)
    versions, _ = await reading.fetch_versions(session, 0, start, block.SPANS_END, None)
    assert [version.key for version in versions] == [block.span_key(1)]


@pytest.mark.parametrize("seed", range(2))
async def test_merges_with_failures_match_a_model(store, device, seed):
    rng, model = random.Random(seed), bytearray(MOST.ljust(SIZE, b"\0"))
    snapshots, delayed, n_merged = {}, [], 0

    async def write(start, data):
        await device.write(start, data)
        model[start : start + len(data)] = data

    async def disturb():
        nonlocal device
        start, length = rng.randrange(SIZE - 200 * KiB), rng.choice([1, 4 * KiB, 200 * KiB])
        match rng.choice(["write", "discard", "shrink", "snapshot", "rollback", "takeover"]):
            case "write":
                await write(start, rng.randbytes(length))
            case "discard":
                await device.discard(start, length)
                model[start : start + length] = bytes(length)
            case "shrink":
                await device.resize(start + 1)
                await device.resize(SIZE)
                model[start + 1 :] = bytes(SIZE - start - 1)
            case "rollback" if snapshots:
                name = rng.choice(list(snapshots))
                await device.rollback(name)
                model[:] = snapshots[name]
            case "takeover":
                device = await store.block_device("vm", writable=True)
            case _:
                name = f"s{len(snapshots)}"
                await device.snapshot(name)
                snapshots[name] = bytes(model)

    async def lose_response(send):
        await send()
        raise errors.Unavailable("The response was lost.")

    async def delay_request(send):
        delayed.append(send)
        raise errors.Unavailable("The request is delayed.")

    faults = [{}, {"commit": lose_response}, {"commit": delay_request}, *[{"after_upload": disturb}] * 2]
    for hooks in rng.sample(faults * 3, 15):
        span = rng.randrange(2)
        await write(span * MiB + rng.randrange(100 * KiB), rng.randbytes(900 * KiB))
        with suppress(errors.Unavailable, errors.TakenOver):
            n_merged += await merge(store, device, span, **hooks)
        await disturb()
        if rng.random() < 0.5:
            await merge(store, device, span, is_grace_over=True)
        while delayed:
            with suppress(errors.PreconditionFailed):
                await delayed.pop()()
        assert await device.read(0, SIZE) == model
    assert n_merged >= 3
    assert await (await store.block_device("vm")).read(0, SIZE) == model
    for name, content in snapshots.items():
        patched = bytearray(content)
        for start, length in await changes(device, name):
            patched[start : start + length] = model[start : start + length]
        assert patched == model
