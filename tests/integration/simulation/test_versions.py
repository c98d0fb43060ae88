"""A versioned bucket agrees with a model of S3 through failovers, packing and the other features."""

from __future__ import annotations

import random
from collections import Counter

import pytest
import trio

from blockstore import Expiry
from blockstore.codec.messages import FetchUsage
from blockstore.ids import KiB
from blockstore.volume.journal.state import VolumeState
from tests.integration.simulation.test_quotas import restart_owner
from tests.support.seeds import seeds
from tests.support.simulation.scenario import VALUES, SimScenario, run
from tests.support.simulation.versions import NAMES, T, VersionModel

SETTINGS = {"CHECKPOINT_JOURNAL_BYTES": 16 * KiB, "KEYS_EXAMINED_MAX": 7}


async def roll_back(case: SimScenario, model: VersionModel) -> None:
    name, before = f"s{model.rng.getrandbits(32)}", model.current()
    await model.bucket.snapshot(name, timeout=T)
    for _ in range(5):
        await model.step()
    changes: list = []
    await model.bucket.rollback(name, on_changes=changes.extend, timeout=T)
    for change in changes:
        model.write(change.name, before.get(change.name), is_restore=True)
    assert model.current() == before
    for snapshot in await model.bucket.snapshots(timeout=T):
        await model.bucket.delete_snapshot(snapshot.name, timeout=T)


async def clone(case: SimScenario, model: VersionModel) -> None:
    name = f"c{model.rng.getrandbits(32)}"
    await model.bucket.snapshot(name, timeout=T)
    copy = model.fork(None)
    for _ in range(4):
        await model.step()
    copy.bucket = await model.bucket.clone(name, name, timeout=T)
    copy.state, copy.quota = "enabled", None
    async with trio.open_nursery() as nursery:
        nursery.start_soon(copy.bucket.flatten)
        for _ in range(8):
            await copy.step()
    await copy.check()
    await case.store.delete_bucket(name, timeout=T)


async def fill_quota(case: SimScenario, model: VersionModel) -> None:
    model.quota = model.usage()[0] + 5_100, model.usage()[1] + 3
    await model.bucket.set_quota(bytes=model.quota[0], objects=model.quota[1], timeout=T)
    for _ in range(12):
        await model.step()
    model.quota = None
    await model.bucket.set_quota(bytes=None, objects=None, timeout=T)


async def expire(case: SimScenario, model: VersionModel) -> None:
    for node in case.cluster.nodes:
        node.machine.clock.set_wall(10 * 86_400)
    model.day += 10
    await trio.sleep(2)
    for name in model.rng.sample(NAMES, 2):  # Their old heads have only now become noncurrent.
        await model.bucket.put(name, b"late", timeout=T)
        model.write(name, b"late")
    await model.bucket.set_rules([Expiry(noncurrent_days=5)], timeout=T)
    await model.bucket.expire(timeout=T)
    await model.bucket.set_rules([], timeout=T)
    for own in model.names.values():
        kept = [version for version in own[1:] if version.day == model.day or model.is_protected(version)]
        model.counts["expired"] += len(own[1:]) - len(kept)
        own[1:] = kept


async def fail_over(case: SimScenario, model: VersionModel) -> None:
    async def kill_soon() -> None:
        await trio.sleep(model.rng.random() / 50)
        await restart_owner(case, "v")

    async with trio.open_nursery() as nursery:
        nursery.start_soon(kill_soon)
        for _ in range(10):
            await model.step()


async def pack(case: SimScenario, model: VersionModel) -> None:
    await case.store.change_policy("v", model.rng.choice(("ec(2,1)", "replicated(2)")), timeout=T)
    await trio.sleep(8)
    await case.store.change_policy("v", "replicated(3)", timeout=T)


def run_history(seed: int) -> Counter:
    counts = Counter[str]()

    async def script(case: SimScenario) -> None:
        model = VersionModel(await case.store.create_bucket("v", timeout=T), random.Random(seed))
        model.counts = counts
        for state in ("enabled", "locked"):
            for _ in range(6):
                await model.step()
            await model.set_state(state)
            for event in model.rng.sample([roll_back, clone, fill_quota, expire, fail_over, pack], 6):
                for _ in range(8):
                    await model.step()
                await event(case, model)
                await model.check()
                usage = await model.bucket._session.request(FetchUsage(), T)
                assert (usage.n_bytes, usage.n_objects) == model.usage()

    run("replicated(3)", 3, script, SETTINGS, is_monitored=True)
    return counts


def test_history_agrees_with_the_model(monkeypatch) -> None:
    moved, move = [], VolumeState._move
    monkeypatch.setattr(
        VolumeState, "_move", lambda state, record: (moved.extend(record.moves), move(state, record))
    )
    counts = sum(map(run_history, seeds(2)), Counter())
    assert all(counts[name] for name in ("expired", "locked", "removed", "over quota")), counts
    assert any(key.startswith(b"\0z") for key, _, _ in moved)


@pytest.mark.parametrize("method", ["restore", "restore_missing"])
def test_restore_in_a_suspended_bucket_keeps_the_noncurrent_null_version(method: str) -> None:
    async def script(case: SimScenario) -> None:
        bucket = case.bucket
        await bucket.set_versioning()
        await bucket.put("1", b"in the snapshot")
        await bucket.snapshot("s")
        await bucket.delete("1")
        await bucket.set_versioning(False)
        await getattr(bucket, method)("1", at="s")
        assert (await bucket.get("1"), await bucket.get("1", version="null")) == (
            b"in the snapshot",
            VALUES["1"],
        )

    run("replicated(1)", 1, script)
