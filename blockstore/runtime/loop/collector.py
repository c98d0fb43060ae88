"""Garbage collection in short pauses, for a process that owns its interpreter.

A full collection visits every tracked object, which takes longer than a lease on a node with thousands of
volumes. Whenever many objects survive one, they are therefore frozen, and later collections skip them.
Reference counting still frees frozen objects unless they are in a cycle (see `runtime/cycles.py`). As a
backstop for such cycles, all objects are collected once if the process holds memory that nothing explains.
"""

from __future__ import annotations

import gc
import logging
import math
import time
from collections.abc import Awaitable, Callable, Generator
from contextlib import contextmanager, suppress

import trio

from blockstore.runtime.machine.malloc_tuning import release_freed_memory

log = logging.getLogger("blockstore.daemon")

GC_THRESHOLD = 10_000
"""The garbage collector's threshold for new objects.

With Python's default of 700, the owner of a million keys spends a twelfth of its time in the collector.
"""
OLDER_THRESHOLDS = (2, 1)
"""With these, a full collection follows at most about ten times `GC_THRESHOLD` new objects."""
SURVIVORS_MAX = 20_000
"""More survivors are frozen. Fewer stay visible, so that the objects of running requests rarely freeze."""
COLLECT_SECONDS = 2.0
"""Python counts allocations minus deallocations, so it never collects while new objects replace old ones."""
LEAK_SECONDS = 600.0
"""How long the memory must be too high before all objects are collected."""
LEAK_FACTOR = 1.5
"""Memory is too high at this multiple of both the expected size and the size after the last backstop."""

TRIM_SECONDS = 60.0
TRIM_SHARE = 16
"""The heap is trimmed after the process has grown by 1/TRIM_SHARE of its expected size."""

_OLDEST_GENERATION = 2


class TrimSchedule:
    """Decides when the heap's free pages return to the system. Otherwise every peak would stay resident."""

    def __init__(self) -> None:
        self._least_bytes = math.inf
        self._trimmed_at = -math.inf

    def is_due(self, now: float, resident_bytes: int, expected_bytes: int) -> bool:
        """Record a measurement, and return True if the caller should trim the heap."""
        self._least_bytes = min(self._least_bytes, resident_bytes)
        has_grown = resident_bytes - self._least_bytes > expected_bytes / TRIM_SHARE
        return has_grown and now - self._trimmed_at >= TRIM_SECONDS

    def on_trimmed(self, now: float, resident_bytes: int) -> None:
        self._trimmed_at, self._least_bytes = now, resident_bytes


class LeakDetector:
    """Decides when unexplained memory justifies the pause of collecting all objects."""

    def __init__(self) -> None:
        self._live_bytes = 0
        self._high_since: float | None = None

    def is_leaking(self, now: float, resident_bytes: int, expected_bytes: int) -> bool:
        """Record a measurement, and return True if all those of the last `LEAK_SECONDS` were too high."""
        if resident_bytes <= LEAK_FACTOR * max(expected_bytes, self._live_bytes):
            self._high_since = None
            return False
        if self._high_since is None:
            self._high_since = now
        return now - self._high_since >= LEAK_SECONDS

    def on_collected(self, resident_bytes: int) -> None:
        """Accept the memory that remains after collecting all objects."""
        self._live_bytes, self._high_since = resident_bytes, None


@contextmanager
def short_collections() -> Generator[None]:
    """Freeze the existing objects, and the survivors of full collections in the block."""
    thresholds = gc.get_threshold()
    gc.set_threshold(GC_THRESHOLD, *OLDER_THRESHOLDS)
    gc.freeze()
    gc.callbacks.append(_freeze_survivors)
    try:
        yield
    finally:  # Frozen objects stay frozen, which shortens the interpreter's shutdown.
        gc.callbacks.remove(_freeze_survivors)
        gc.set_threshold(*thresholds)


def _freeze_survivors(phase: str, info: dict[str, int]) -> None:
    if phase != "stop" or info["generation"] != _OLDEST_GENERATION:
        return
    # Counting the survivors visits them again. The candidates are an upper bound that costs nothing.
    if info["candidates"] > SURVIVORS_MAX and len(gc.get_objects()) > SURVIVORS_MAX:
        gc.freeze()


async def collect_periodically(
    resident_bytes: Callable[[], int],
    expected_bytes: Callable[[], int],
    pause_if_idle: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint,
) -> None:
    """Collect the new objects regularly, and all objects after a leak.

    Run this in `short_collections`, once the process has started. It first freezes what the start has built,
    which is too little to reach `SURVIVORS_MAX`, but would be most of the work of every collection.
    """
    gc.collect()
    gc.freeze()
    detector, trims = LeakDetector(), TrimSchedule()
    while True:
        await trio.sleep(COLLECT_SECONDS)
        await pause_if_idle()
        gc.collect()
        with suppress(OSError):  # Measuring needs a free file descriptor.
            now, resident, expected = trio.current_time(), resident_bytes(), expected_bytes()
            if trims.is_due(now, resident, expected):
                release_freed_memory()
                trims.on_trimmed(now, remaining := resident_bytes())
                log.info("heap_trimmed before=%d after=%d", resident, remaining)
            if detector.is_leaking(now, resident, expected):
                _collect_all()
                detector.on_collected(resident_bytes())


def _collect_all() -> None:
    start = time.monotonic()
    gc.unfreeze()
    n_freed = gc.collect()
    log.warning("all_objects_collected freed=%d seconds=%.2f", n_freed, time.monotonic() - start)
