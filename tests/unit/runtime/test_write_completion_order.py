"""Writes to a file complete in submission order, whichever threads perform them."""

from __future__ import annotations

import os
import sys
import threading
import time
from collections.abc import Callable, Generator
from functools import partial
from pathlib import Path

import pytest
import trio

from blockstore.errors import BlockStoreError
from blockstore.runtime.disk.real_disk import RealDisk, open_real_disk
from blockstore.runtime.interfaces import FileWrite
from blockstore.runtime.loop.inline_loop import InlineLoop

N_THREADS, N_WRITES = 6, 1_500


@pytest.fixture
def hasty(monkeypatch: pytest.MonkeyPatch) -> Generator[None]:
    """Switch threads as often as possible, and make syncs instantaneous."""
    monkeypatch.setattr(os, "fdatasync", lambda _: None)
    before = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    yield
    sys.setswitchinterval(before)


async def test_delayed_completion_keeps_its_order(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The thread that wrote first is slow to report completion."""
    completed, both, add_done = list[int](), trio.Event(), RealDisk.queue_completions
    is_slow = threading.Event()

    def add_late(self: RealDisk, calls: list[Callable[[], None]]) -> None:
        if not is_slow.is_set():
            is_slow.set()
            time.sleep(0.2)
        add_done(self, calls)

    def on_done(number: int, error: BlockStoreError | None) -> None:
        completed.append(number)
        if len(completed) == 2:
            both.set()

    monkeypatch.setattr(RealDisk, "queue_completions", add_late)
    async with open_real_disk(tmp_path, key=None) as disk:
        file = disk.open("f", 4096)
        file.submit((FileWrite(0, (b"1",)),), partial(on_done, 1))
        await trio.to_thread.run_sync(is_slow.wait)
        file.submit((FileWrite(0, (b"2",)),), partial(on_done, 2))
        await both.wait()
        file.close()
    assert completed == [1, 2]


@pytest.mark.usefixtures("hasty")
async def test_concurrent_writes_complete_in_submission_order(tmp_path: Path) -> None:
    completed: list[int] = []
    n = 0
    loop, all_completed = InlineLoop(), trio.Event()
    async with open_real_disk(tmp_path, key=None) as disk:
        file = disk.open("f", 4096)

        def submit() -> None:
            nonlocal n
            n += 1
            file.submit((FileWrite(0, (b"x",)),), partial(on_done, n))

        def on_done(number: int, error: BlockStoreError | None) -> None:
            assert error is None
            completed.append(number)
            if len(completed) == N_THREADS * N_WRITES:
                all_completed.set()

        def write() -> None:
            for _ in range(N_WRITES):
                loop.run(submit)

        threads = [threading.Thread(target=write) for _ in range(N_THREADS)]
        for thread in threads:
            thread.start()
        for thread in threads:
            await trio.to_thread.run_sync(thread.join)
        await all_completed.wait()
        file.close()
    assert completed == list(range(1, N_THREADS * N_WRITES + 1))
