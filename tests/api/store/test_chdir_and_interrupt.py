"""A store tolerates a change of working directory and an interrupted `open`."""

from __future__ import annotations

import itertools
import signal
import sys
import threading
import traceback
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, cast

import pytest
import trio

import blockstore
from blockstore.api.embedded_bridge import EmbeddedBridge
from blockstore.api.store_methods.base import StoreResources
from tests.support.waiting import async_wait_until


def test_relative_store_path_survives_chdir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "elsewhere").mkdir()
    monkeypatch.chdir(tmp_path)
    with blockstore.open("data") as store:
        store.create_bucket("b").put("x", b"1")
        monkeypatch.chdir("elsewhere")
        store.bucket("b").put("y", b"2")
        with blockstore.open("../data") as reopened:
            assert reopened.bucket("b").read_many(["x", "y"]) == [b"1", b"2"]
    assert not list((tmp_path / "elsewhere").iterdir())


def test_interrupted_open_leaves_no_thread() -> None:
    @asynccontextmanager
    async def opening() -> AsyncGenerator[StoreResources]:
        await async_wait_until(is_waiting_for_opening, poll_seconds=0.001)
        signal.pthread_kill(main_thread, signal.SIGINT)
        await trio.sleep(0.1)
        yield StoreResources(cast(Any, None), cast(Any, None), None)

    def is_waiting_for_opening() -> bool:
        names = [frame.name for frame in traceback.extract_stack(sys._current_frames()[main_thread])]
        return ("__init__", "wait") in itertools.pairwise(names)

    main_thread, threads = threading.get_ident(), set(threading.enumerate())
    with pytest.raises(KeyboardInterrupt):
        EmbeddedBridge(opening, "here")
    assert not [thread for thread in set(threading.enumerate()) - threads if thread.name == "blockstore"]


def test_interrupt_while_the_thread_starts_leaves_no_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    @asynccontextmanager
    async def opening() -> AsyncGenerator[StoreResources]:
        yield StoreResources(cast(Any, None), cast(Any, None), None)

    def start_and_interrupt(thread: threading.Thread) -> None:
        start(thread)
        if thread.name == "blockstore":
            started.append(thread)
            signal.raise_signal(signal.SIGINT)

    start, started = threading.Thread.start, list[threading.Thread]()
    monkeypatch.setattr(threading.Thread, "start", start_and_interrupt)
    with pytest.raises(KeyboardInterrupt):
        EmbeddedBridge(opening, "here")
    assert [thread.is_alive() for thread in started] == [False]
