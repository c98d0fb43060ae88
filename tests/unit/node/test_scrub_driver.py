"""Scrubbing finds latent damage and distinguishes it from transient errors."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

import pytest
import trio
import trio.testing

from blockstore.codec.files.fragment_file import DATA_START
from blockstore.codec.messages import DiskScrub, Scrub, ScrubProgress
from blockstore.errors import DiskFailed
from blockstore.ids import KiB
from blockstore.node import scrub_driver
from blockstore.node.scrub_driver import Scrubber
from blockstore.node.throttle import BackgroundThrottle
from blockstore.runtime.loop.real_clock import RealClock
from tests.support.waiting import LIMIT_SECONDS, async_wait_for
from tests.unit.node.disks import DISK, DiskHarness, bytes_for, chunk, file_of

VALUE = bytes_for(1, 50_000)


def request_scrub(scrubber: Scrubber, *, begin: bool) -> DiskScrub:
    responses: list[ScrubProgress] = []
    peer = SimpleNamespace(role="admin")
    payload = SimpleNamespace(release=lambda: None)
    call = SimpleNamespace(message=Scrub(begin), peer=peer, payload=payload, respond=responses.append)
    assert scrubber.handle(cast(Any, call))
    return responses[0].disks[0]


async def scrub_disk(harness: DiskHarness) -> DiskScrub:
    scrubber = Scrubber({DISK: harness.store}, {DISK: harness.disk}, RealClock(), BackgroundThrottle())
    async with trio.open_nursery() as nursery:
        began = request_scrub(scrubber, begin=True).began
        nursery.start_soon(scrubber.run)

        def advance() -> DiskScrub:
            result = request_scrub(scrubber, begin=False)
            if result.finished < began:
                harness.disk.settle()
            return result

        result = await async_wait_for(advance, lambda result: result.finished >= began, poll_seconds=0.001)
        with trio.fail_after(LIMIT_SECONDS):
            await trio.testing.wait_all_tasks_blocked()  # The result is recorded, and no work is left.
        nursery.cancel_scope.cancel()
    return result


async def test_scrub_finds_corruption_and_bad_sectors(harness: DiskHarness) -> None:
    for number in range(1, 7):
        harness.appended(chunk(number), 0, VALUE)
        if number % 2:
            harness.sealed(chunk(number), len(VALUE))
    assert (await scrub_disk(harness)).n_damaged == 0
    harness.disk.flip(file_of(harness, chunk(1)), DATA_START + 40_000)
    harness.disk.flip(file_of(harness, chunk(2)), DATA_START + 1)
    header = file_of(harness, chunk(3))
    intact = harness.disk.peek(header, 0, 8192)
    harness.disk.flip(header, 40)
    harness.disk.make_unreadable(file_of(harness, chunk(4)), DATA_START + 20_000)
    assert (await scrub_disk(harness)).n_damaged == 3
    damaged = {state.chunk.number for state in harness.store.inventory.page(None, 9)[0] if state.damaged}
    assert damaged == {1, 2, 4}
    harness.disk.settle()
    assert harness.disk.peek(header, 0, 8192) == intact, "of a header there are two copies"


async def test_damage_stays_counted_when_the_fragment_is_gone(harness: DiskHarness) -> None:
    harness.appended(chunk(1), 0, VALUE)
    harness.disk.flip(file_of(harness, chunk(1)), DATA_START + 1)
    for _ in range(2):
        result = await scrub_disk(harness)
        assert (result.n_damaged, result.n_found) == (1, 1)
    harness.store.reads.forget(chunk(1))
    result = await scrub_disk(harness)
    assert (result.n_damaged, result.n_found) == (0, 1)


async def test_disk_is_paced_until_a_scrub_is_requested(harness: DiskHarness) -> None:
    scrubber = Scrubber({DISK: harness.store}, {DISK: harness.disk}, RealClock(), BackgroundThrottle())
    assert [request_scrub(scrubber, begin=begin).is_paced for begin in (False, True, False)] == [
        True,
        False,
        False,
    ]


async def test_a_long_fragment_is_read_to_its_end(
    harness: DiskHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scrub_driver, "READ_BYTES", 16 * KiB)
    harness.appended(chunk(1), 0, VALUE)
    harness.disk.flip(file_of(harness, chunk(1)), DATA_START + len(VALUE) - 1)
    assert (await scrub_disk(harness)).n_damaged == 1


async def test_transient_read_error_is_not_damage(harness: DiskHarness) -> None:
    harness.appended(chunk(1), 0, VALUE)
    harness.appended(chunk(2), 0, VALUE)
    harness.disk.inject("read", DiskFailed("sim", "EIO"), file_of(harness, chunk(1)))
    assert (await scrub_disk(harness)).n_damaged == 0
    assert harness.store.suspect


@pytest.mark.parametrize("asks_first", [True, False])
async def test_last_finish_time_survives_restart(harness: DiskHarness, asks_first: bool) -> None:
    """This holds even if a round is requested before the saved state is loaded."""
    harness.appended(chunk(1), 0, VALUE)
    finished = (await scrub_disk(harness)).finished
    assert finished
    for _ in range(2):
        harness.restart()
        scrubber = Scrubber({DISK: harness.store}, {DISK: harness.disk}, RealClock(), BackgroundThrottle())
        if asks_first:
            request_scrub(scrubber, begin=True)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(scrubber.run)
            await trio.testing.wait_all_tasks_blocked()  # the disk has not answered any read
            assert request_scrub(scrubber, begin=False).finished == finished
            values = {metric.name: metric.value for metric in scrubber.metrics()}
            assert values["scrub_finished_seconds"] == finished
            nursery.cancel_scope.cancel()
