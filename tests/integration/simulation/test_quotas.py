"""Quotas and the usage counter on simulated clusters, checked against a full scan after every record."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Awaitable, Callable

import pytest
import trio

from blockstore import aio
from blockstore.errors import NotFound, QuotaExceeded, Unavailable
from blockstore.ids import KiB
from blockstore.objects import multipart
from blockstore.objects.streaming import put_pieces
from blockstore.volume.journal.state import VolumeState
from tests.integration.simulation.test_uploads import (
    PIECE,
    ReusedBufferSource,
    fetch_stat,
    meta,
    upload_of,
    uploads_of,
    with_crc,
)
from tests.support.simulation.cores import invariants
from tests.support.simulation.scenario import VALUES, SimScenario, run

USED = sum(map(len, VALUES.values()))
FREQUENT_CHECKPOINTS = {"CHECKPOINT_JOURNAL_BYTES": 8 * KiB, "COUNT_KEYS": 2}


def run_checked(
    monkeypatch: pytest.MonkeyPatch,
    n_nodes: int,
    script: Callable[[SimScenario], Awaitable[None]],
    settings: dict[str, int | float],
) -> None:
    """Run a script, and check the counter and the determinism of replay after every record."""
    monkeypatch.setattr(invariants, "USAGE_CHECK_RECORDS", 1)
    run(f"replicated({n_nodes})", n_nodes, script, settings, is_monitored=True)


async def restart_owner(case: SimScenario, bucket: str = "x") -> None:
    owner = case.cluster.node(await fetch_stat(case, "owner", bucket))
    case.cluster.kill(owner, power=True)
    case.cluster.start(owner)


async def listed_bytes(bucket: aio.Bucket) -> int:
    return sum([entry.size async for entry in bucket.list()])


def test_racing_writers_never_exceed_the_quota(monkeypatch: pytest.MonkeyPatch) -> None:
    limit, outcomes, usages = USED + 30 * KiB, Counter[str](), set[int]()
    check_usage = invariants.VolumeInvariants._check_usage

    def note_usage(witness: invariants.VolumeInvariants, state: VolumeState) -> None:
        check_usage(witness, state)
        usages.add(state.map.usage.n_bytes)

    monkeypatch.setattr(invariants.VolumeInvariants, "_check_usage", note_usage)

    async def script(case: SimScenario) -> None:
        await case.bucket.set_quota(bytes=limit)

        async def write(rng: random.Random) -> None:
            bucket, uploads = await case.store.bucket("x"), uploads_of(case)
            while True:
                name, value = f"k{rng.randrange(20)}", bytes(rng.choice((100, 2 * KiB, 7 * KiB)))
                try:
                    match rng.randrange(6):
                        case 0:
                            await bucket.delete(name)
                        case 1:
                            await bucket.copy(name, f"k{rng.randrange(20)}")
                        case 2:
                            await uploads.complete(*await upload_of(uploads, name, value), with_crc)
                        case _:
                            await bucket.put(name, value)
                    outcomes["done"] += 1
                except (NotFound, QuotaExceeded, Unavailable) as error:
                    outcomes[type(error).__name__] += 1
                await trio.sleep(rng.random())

        async with trio.open_nursery() as nursery:
            for writer in range(8):
                nursery.start_soon(write, random.Random(writer))
            for _ in range(3):
                await trio.sleep(4)
                await restart_owner(case)
            await trio.sleep(4)
            nursery.cancel_scope.cancel()
        assert await listed_bytes(case.bucket) <= limit
        assert await fetch_stat(case, "epoch") >= 4

    run_checked(monkeypatch, 3, script, FREQUENT_CHECKPOINTS)
    assert limit - 2 * KiB < max(usages) <= limit
    assert min(outcomes["done"], outcomes["QuotaExceeded"]) >= 10


def test_upload_that_fills_the_quota_completes_and_counts_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(multipart, "SLICE_PARTS", 2)

    async def script(case: SimScenario) -> None:
        bucket, uploads = case.bucket, uploads_of(case)
        await bucket.set_quota(bytes=USED + 5 * KiB, objects=len(VALUES))
        upload, parts = await upload_of(uploads, "joined", *[bytes(KiB)] * 5)
        with pytest.raises(QuotaExceeded, match="bytes"):
            await uploads.put_part(upload.id, 6, ReusedBufferSource(b"1"), with_crc)
        with pytest.raises(QuotaExceeded, match="objects"):
            await uploads.complete(upload, parts, with_crc)
        await bucket.set_quota(bytes=USED + 5 * KiB)
        await restart_owner(case)
        await uploads.complete(upload, parts, with_crc)
        assert (await bucket.usage()).bytes == await listed_bytes(bucket) == USED + 5 * KiB

    run_checked(monkeypatch, 1, script, FREQUENT_CHECKPOINTS)


def test_segmented_value_counts_once(monkeypatch: pytest.MonkeyPatch) -> None:
    async def script(case: SimScenario) -> None:
        session = case.store._session("x", "bucket")
        await case.bucket.set_quota(bytes=USED + 9 * PIECE)
        with pytest.raises(QuotaExceeded):
            await put_pieces(session, b"k", ReusedBufferSource(bytes(12 * PIECE)), meta)
        await put_pieces(session, b"k", ReusedBufferSource(bytes(9 * PIECE)), meta)
        assert (await case.bucket.usage()).bytes == USED + 9 * PIECE
        await case.bucket.delete("k")
        await trio.sleep(15)
        assert (await case.bucket.usage()).bytes == USED

    run_checked(monkeypatch, 1, script, {"VALUE_EXTENTS_MAX": 4, "SEGMENT_EXTENTS": 2, "SEGMENT_FANOUT": 2})


def test_streams_and_values_of_known_size_stop_early() -> None:
    async def script(case: SimScenario) -> None:
        session = case.store._session("x", "bucket")
        await case.bucket.set_quota(bytes=USED + PIECE)
        for known_size, n_pieces_max in ((0, 3), (60 * PIECE, 0)):
            source = ReusedBufferSource(bytes(60 * PIECE))
            with pytest.raises(QuotaExceeded):
                await put_pieces(session, b"k", source, meta, known_size=known_size)
            assert source.n_asked <= n_pieces_max
        n_chunks = await fetch_stat(case, "chunks")
        with pytest.raises(QuotaExceeded):
            await case.bucket.put("k", bytes(60 * PIECE))
        assert await fetch_stat(case, "chunks") <= n_chunks

    run("replicated(1)", 1, script, {"PROBE_BYTES": 2 * PIECE})


def test_quota_of_a_clone_is_replayed_after_an_immediate_crash(monkeypatch: pytest.MonkeyPatch) -> None:
    async def script(case: SimScenario) -> None:
        await upload_of(uploads_of(case), "unfinished", bytes(KiB))
        await case.bucket.snapshot("first")
        await case.bucket.delete("0")
        clone = await case.bucket.clone("first", "y")
        await clone.snapshot("start")
        await clone.delete("1")
        await trio.sleep(5)  # The clone writes its own head, which has no counter either.
        await clone.set_quota(bytes=USED)
        for _ in range(2):
            with pytest.raises(QuotaExceeded):
                await clone.put("new", bytes(20 * KiB))
            await restart_owner(case, "y")
        await clone.rollback("start")
        await case.bucket.rollback("first")
        assert (await clone.usage()).bytes == (await case.bucket.usage()).bytes == USED + KiB
        await clone.delete("2")
        assert (await clone.usage()).bytes == USED - 19 * KiB

    run_checked(monkeypatch, 1, script, {"COUNT_KEYS": 2})
