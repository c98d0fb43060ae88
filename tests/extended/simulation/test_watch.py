"""A cache that is invalidated by watch responses stays correct across owner failures."""

from __future__ import annotations

import random
from contextlib import suppress

import pytest
import trio

from blockstore.codec.messages import Watch
from blockstore.errors import BlockStoreError, InvalidRequest
from tests.support.seeds import seeds
from tests.support.simulation.scenario import SimScenario, run

KEYS = [b"%d" % number for number in range(8)]


@pytest.mark.parametrize("seed", seeds(1))
def test_keys_not_reported_by_watch_are_unchanged(seed: int) -> None:
    rng = random.Random(seed)

    async def script(case: SimScenario) -> None:
        await case.settled()
        cluster = case.cluster
        session, other = (case.store._session("x", "bucket") for _ in range(2))

        async def write() -> None:
            bucket = await case.store.bucket("x")
            while True:
                await trio.sleep(rng.random() * 0.3)
                try:
                    await bucket.put(rng.choice(KEYS).decode(), b"", timeout=20.0)
                except BlockStoreError:
                    continue

        async def hurt() -> None:
            while True:
                await trio.sleep(4 + rng.random() * 8)
                one = rng.choice(cluster.nodes)
                cluster.kill(one, power=rng.random() < 0.3)
                cluster.start(one)

        cached: dict[bytes, int] = {}
        since = n_believed = n_named = 0

        async def learn(seconds: float) -> None:
            nonlocal since, n_named
            changed = await session.request(Watch(since, seconds), 20.0)
            since = changed.sequence
            for key, last in changed.keys if changed.is_all else [(key, 0) for key in cached]:
                n_named += changed.is_all
                if cached.get(key) != last:
                    cached.pop(key, None)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(write)
            nursery.start_soon(hurt)
            while trio.current_time() < 150:
                key = rng.choice(KEYS)
                try:
                    sequence = (await other.fetch_entry(key, 0, 20.0)).sequence
                    await learn(rng.choice([0.0, 0.4]))
                except BlockStoreError:
                    continue
                if key in cached:
                    assert cached[key] == sequence, (seed, key, since)
                    n_believed += 1
                else:
                    with suppress(BlockStoreError):
                        if (await other.fetch_entry(key, 0, 20.0)).sequence == sequence:
                            cached[key] = sequence  # Unchanged across the watch request.
            nursery.cancel_scope.cancel()
        assert n_believed > 20
        assert n_named > 20
        with pytest.raises(InvalidRequest):
            await session.request(Watch(since, 5.0), 20.0)

    run("replicated(3)", 3, script)
