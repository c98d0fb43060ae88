"""A node that returns gets its share of the volumes, also if all of them are busy."""

from __future__ import annotations

import itertools
from unittest import mock

import trio

from blockstore import aio
from blockstore.codec.files.control_record import Transaction, VolumeRecord, decode_record
from blockstore.control.replica import Replica
from tests.support.simulation.scenario import SimScenario, run

SETTINGS: dict[str, int | float] = {"OWNERS_STABLE_SECONDS": 2.0, "LOST_AFTER_SECONDS": 600.0}


async def create_buckets(case: SimScenario) -> list[aio.Bucket]:
    """Create buckets until each node owns four."""
    await trio.sleep(3)
    return [await case.store.create_bucket(f"b{number}", policy="replicated(3)") for number in range(11)]


def owner_counts(case: SimScenario) -> dict[int, int]:
    return {int(node): n for node, n in case.cluster.running[0].control.views.owner_counts().items()}


async def count_up(bucket: aio.Bucket, pauses: list[float]) -> None:
    for number in itertools.count():
        start = trio.current_time()
        await bucket.put("counter", b"%d" % number)
        assert await bucket.get("counter") == b"%d" % number
        pauses.append(trio.current_time() - start)
        await trio.sleep(0.3)


def test_busy_volumes_move_once_and_only_after_their_owner_has_stopped() -> None:
    async def script(case: SimScenario) -> None:
        submit, moved, pauses = Replica.submit, list[int](), list[float]()

        async def checking(replica: Replica, transaction: Transaction, deadline: float) -> int:
            for key, value in transaction.puts:
                record = decode_record(value, VolumeRecord, key) if key.startswith("volume/") else None
                if record is not None and record.owner != replica.me:
                    assert not case.cluster.node(replica.me).node.host.owns(record.volume)
                    moved.append(record.volume)
            return await submit(replica, transaction, deadline)

        buckets = await create_buckets(case)
        case.cluster.kill(case.cluster.node(3), power=False)
        await trio.sleep(3)
        with mock.patch.object(Replica, "submit", checking):
            async with trio.open_nursery() as nursery:
                for bucket in (case.bucket, *buckets):
                    nursery.start_soon(count_up, bucket, pauses)
                case.cluster.start(case.cluster.node(3))
                await trio.sleep(12)
                nursery.cancel_scope.cancel()
        assert owner_counts(case) == {1: 4, 2: 4, 3: 4}
        assert len(moved) == len(set(moved)) == 4
        assert max(pauses) < 0.5

    run("replicated(3)", 3, script, SETTINGS)


def test_volumes_stay_where_owner_affinity_wants_them() -> None:
    async def script(case: SimScenario) -> None:
        await case.store.delete_bucket("x")
        await trio.sleep(3)
        buckets = [
            await case.store.create_bucket(f"b{number}", policy="replicated(1)") for number in range(15)
        ]
        for bucket in buckets:
            await bucket.put("small", b"only on the owner's node")
        for bucket in buckets:
            if bucket._view.owner == 3:
                await case.store.delete_bucket(bucket.name)
        for _ in range(10):
            await trio.sleep(0.5)
            assert owner_counts(case) == {1: 5, 2: 5}

    run("replicated(3)", 3, script, SETTINGS | {"LEAD_BYTES_MIN": 1})
