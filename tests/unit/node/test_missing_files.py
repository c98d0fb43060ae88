"""A running node notices deleted fragment files without any reads."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
import trio
import trio.testing

from blockstore.codec.checksum import crc32c
from blockstore.codec.files.superblock import NAME as SUPERBLOCK_NAME
from blockstore.errors import FragmentSealed
from blockstore.node import scrub_driver
from blockstore.node.disk.fragment import FILE_CHECK_BYTES
from blockstore.node.scrub import ScrubRound, encode_round
from blockstore.node.scrub_driver import FILE_CHECK_SECONDS, MissingFileDetector, Scrubber
from blockstore.node.throttle import BackgroundThrottle
from blockstore.runtime.disk.real_disk import open_real_disk
from tests.unit.node.disks import DISK, DiskHarness, chunk, file_of

CLOCK = cast(Any, SimpleNamespace(now=trio.current_time, wall=trio.current_time))


@pytest.fixture
def files(harness: DiskHarness, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The files of seven fragments, which are checked two at a time."""
    monkeypatch.setattr(scrub_driver, "FILES_PER_BATCH", 2)
    for number in range(1, 8):
        harness.appended(chunk(number), 0, b"data")
    return [file_of(harness, chunk(number)) for number in range(1, 8)]


def damaged(harness: DiskHarness) -> set[int]:
    numbers = {state.chunk.number for state in harness.store.inventory.page(None, 9)[0] if state.damaged}
    assert harness.store.stats().n_damaged == len(numbers)
    return numbers


async def check(harness: DiskHarness, n_checks: int = 1) -> None:
    detector = MissingFileDetector(harness.store, harness.disk, CLOCK)
    for _ in range(n_checks):
        await trio.sleep(FILE_CHECK_SECONDS + 1)
        await detector.check_if_due()
        await detector.check_if_due()  # not due


def after_lookup(harness: DiskHarness, monkeypatch: pytest.MonkeyPatch, action: Callable[[], object]) -> None:
    """Run `action` once, between the first lookup and the delivery of its result."""
    look_up, actions = harness.disk.missing_files, [action]

    async def missing_files(names: Sequence[str]) -> list[str]:
        missing = await look_up(names)
        if actions:
            actions.pop()()
        return missing

    monkeypatch.setattr(harness.disk, "missing_files", missing_files)


async def test_idle_scrubber_finds_all_deleted_files_within_a_minute(
    harness: DiskHarness, files: list[str], autojump_clock: trio.testing.MockClock
) -> None:
    harness.disk.replace_file(scrub_driver.NAME, encode_round(ScrubRound(began=3_600.0)))
    scrubber = Scrubber({DISK: harness.store}, {DISK: harness.disk}, CLOCK, BackgroundThrottle())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(scrubber.run)
        await trio.sleep(61)
        assert not damaged(harness)
        for number in (1, 4, 7):
            harness.disk.remove(files[number - 1])
        await trio.sleep(60)
        nursery.cancel_scope.cancel()
    assert damaged(harness) == {1, 4, 7}
    assert {code for code, _ in harness.events} == {"fragment-damaged"}


@pytest.mark.parametrize(("n_checks", "expected"), [(3, set()), (4, {7})])
async def test_each_check_covers_one_batch(
    harness: DiskHarness,
    files: list[str],
    autojump_clock: trio.testing.MockClock,
    n_checks: int,
    expected: set[int],
) -> None:
    harness.disk.remove(files[-1])
    await check(harness, n_checks)
    assert damaged(harness) == expected


async def test_concurrently_deleted_fragment_is_not_damage(
    harness: DiskHarness,
    files: list[str],
    autojump_clock: trio.testing.MockClock,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    harness.disk.remove(files[0])
    after_lookup(harness, monkeypatch, lambda: harness.deleted(chunk(1)))
    await check(harness)
    assert not damaged(harness)
    assert not harness.events


@pytest.mark.parametrize("is_mounted_again", [False, True])
async def test_unmounted_disk_is_not_damage(
    harness: DiskHarness,
    files: list[str],
    autojump_clock: trio.testing.MockClock,
    monkeypatch: pytest.MonkeyPatch,
    is_mounted_again: bool,
) -> None:
    names = (SUPERBLOCK_NAME, *files)
    for name in names:
        harness.disk.remove(name)
    if is_mounted_again:
        after_lookup(harness, monkeypatch, lambda: [harness.disk.replace_file(name, b"x") for name in names])
    await check(harness)
    assert not damaged(harness)


@pytest.mark.parametrize("is_full", [False, True])
async def test_deleted_files_are_closed_only_if_repair_needs_the_space(
    harness: DiskHarness,
    files: list[str],
    autojump_clock: trio.testing.MockClock,
    monkeypatch: pytest.MonkeyPatch,
    is_full: bool,
) -> None:
    for number in (1, 2):
        assert harness.sealed(chunk(number), 4) is None
    used_bytes = harness.store.stats().used_bytes
    harness.disk.remove(files[0])
    if is_full:
        monkeypatch.setattr(harness.disk, "free_bytes", lambda: 0)
    await check(harness)
    assert damaged(harness) == {1}
    assert (harness.read(chunk(1), 0, 4) == b"data") is not is_full
    assert (harness.store.stats().used_bytes < used_bytes) is is_full
    assert harness.read(chunk(2), 0, 4) == b"data"

    assert harness.deleted(chunk(1)) is None
    assert not damaged(harness)
    assert not harness.store.suspect


async def test_real_lookup_finds_deleted_open_file_and_lets_the_node_idle(tmp_path: Path) -> None:
    async with open_real_disk(tmp_path, key=None) as disk:
        disk.open("fragments/1", 4096).close()
        file = disk.open("fragments/2", 4096)
        (tmp_path / "fragments/2").unlink()
        uses = list[None]()
        disk.mark_active = lambda: uses.append(None)
        assert await disk.missing_files(["fragments/1", "fragments/2"]) == ["fragments/2"]
        assert not uses
        file.close()


def test_append_to_a_deleted_file_is_refused(harness: DiskHarness, files: list[str]) -> None:
    harness.disk.remove(files[0])
    outcomes = []
    harness.store.append(
        chunk(1), chunk(1).epoch, 4, memoryview(b"more"), crc32c(b"more"), None, outcomes.append
    )
    harness.disk.settle()
    assert [type(outcome) for outcome in outcomes] == [FragmentSealed]
    assert damaged(harness) == {1}


def test_busy_fragment_notices_its_deleted_file(harness: DiskHarness) -> None:
    start = FILE_CHECK_BYTES - 10
    harness.appended(chunk(1), 0, bytes(start))
    harness.disk.settle()
    outcomes = {}
    for offset in (start, start + 4, start + 8):  # None completes in between, so the fragment stays busy.
        on_done = partial(outcomes.__setitem__, offset)
        harness.store.append(
            chunk(1), chunk(1).epoch, offset, memoryview(b"more"), crc32c(b"more"), None, on_done
        )
        if offset == start:
            assert harness.store.inventory.by_chunk[chunk(1)].pending
            harness.disk.remove(file_of(harness, chunk(1)))
    harness.disk.settle()
    assert damaged(harness) == {1}
    assert isinstance(outcomes[start + 8], FragmentSealed)
