"""The uploads of open files under failovers and pauses, on simulated clusters."""

from __future__ import annotations

import pytest
import trio

from blockstore.errors import Corrupt, InvalidRequest, PreconditionFailed
from blockstore.ids import KiB
from blockstore.objects.file_uploads import ABANDONED_AFTER_SECONDS, FileUploads
from tests.integration.simulation.test_uploads import hidden_keys, random_bytes, restart_owner
from tests.support.simulation.scenario import SimScenario, run


def test_upload_survives_failovers_and_a_long_pause() -> None:
    async def script(case: SimScenario) -> None:
        uploads = FileUploads(case.store._session("x", "bucket"), trio.current_time)
        upload = await uploads.begin_file("file")
        values = [random_bytes(200 * KiB + index) for index in range(5)]
        parts = []

        async def fail_over(delay_seconds: float) -> None:
            await trio.sleep(delay_seconds)
            await restart_owner(case)

        for index, value in enumerate(values):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(fail_over, index * 0.004)
                parts.append(await uploads.store_part(upload, index + 1, memoryview(value)))
            await trio.sleep(310 if index == 2 else 5)
        await restart_owner(case)
        assert await uploads.fetch_part(upload, parts[0]) == values[0]
        info = await uploads.commit(upload, parts, None, is_new=True)
        assert await case.bucket.stat("file") == info
        assert await case.bucket.get("file") == b"".join(values)
        assert not await hidden_keys(case)

    run("replicated(2)", 3, script)


def test_only_uploads_without_a_recent_part_expire() -> None:
    async def script(case: SimScenario) -> None:
        clock = case.cluster.nodes[0].machine.clock
        uploads = FileUploads(case.store._session("x", "bucket"), clock.wall)
        dead, slow = await uploads.begin_file("dead"), await uploads.begin_file("slow")
        data = memoryview(random_bytes(KiB))
        lost = await uploads.store_part(dead, 1, data)
        clock.set_wall(ABANDONED_AFTER_SECONDS - 60)
        part = await uploads.store_part(slow, 10_001, data)
        clock.set_wall(120)
        latest = await uploads.begin_file("latest")
        assert set(await hidden_keys(case)) == {slow.keys.upload, part.key, latest.keys.upload}
        with pytest.raises(PreconditionFailed):
            await uploads.commit(dead, [lost], None, is_new=True)
        with pytest.raises(PreconditionFailed):
            await uploads.store_part(dead, 2, data)
        await uploads.commit(slow, [part], None, is_new=False)
        assert await case.bucket.read_many(["dead", "slow"], missing_ok=True) == [None, data]

    run("replicated(1)", 1, script)


@pytest.mark.parametrize("n_days", [-8, 8])
@pytest.mark.parametrize("wrong", ["writer", "cleaner", "node"])
def test_one_wrong_clock_does_not_expire_a_live_upload(wrong: str, n_days: int) -> None:
    async def script(case: SimScenario) -> None:
        def uploads_of(role: str) -> FileUploads:
            error_seconds = n_days * 86_400 * (role == wrong)
            return FileUploads(case.store._session("x", "bucket"), lambda: start + error_seconds)

        clock = case.cluster.nodes[0].machine.clock
        start = clock.wall()
        writer, cleaner = uploads_of("writer"), uploads_of("cleaner")
        upload = await writer.begin_file("file")
        if wrong == "node":
            clock.set_wall(n_days * 86_400)
        assert not await cleaner.clear(ABANDONED_AFTER_SECONDS)
        part = await writer.store_part(upload, 1, memoryview(b"data"))
        assert not await cleaner.clear(ABANDONED_AFTER_SECONDS)
        await writer.commit(upload, [part], None, is_new=True)
        assert await case.bucket.get("file") == b"data"

    run("replicated(1)", 1, script)


def test_replaced_part_is_neither_read_nor_joined() -> None:
    async def script(case: SimScenario) -> None:
        uploads = FileUploads(case.store._session("x", "bucket"), trio.current_time)
        upload = await uploads.begin_file("file")
        part = await uploads.store_part(upload, 1, memoryview(b"mine"))
        await uploads.store_part(upload, 1, memoryview(b"late"))
        with pytest.raises(Corrupt):
            await uploads.fetch_part(upload, part)
        with pytest.raises(InvalidRequest):
            await uploads.commit(upload, [part], None, is_new=True)
        assert not await case.bucket.exists("file")

    run("replicated(1)", 1, script)
