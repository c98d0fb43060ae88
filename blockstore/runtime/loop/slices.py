"""Slicing of long computations, so that no step of the event loop takes long.

A pure module writes such a computation as a generator that yields between two slices of a few milliseconds.
It does not yield before the first slice or after the last, so a small input completes in one step.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable
from itertools import islice

from blockstore.runtime.loop.lazy_trio import trio

type Sliced[T] = Generator[None, None, T]
"""A computation that yields wherever other tasks may run, and returns its result."""

SLICE_ITEMS = 1_000
"""Items per slice, for work of a few microseconds per item."""


def for_each_slice[T](items: Iterable[T], handle: Callable[[list[T]], object]) -> Sliced[None]:
    """Pass the items to `handle` in nonempty slices. No item is drawn before the slice that handles it."""
    remaining = iter(items)
    while batch := list(islice(remaining, SLICE_ITEMS)):
        handle(batch)
        if len(batch) < SLICE_ITEMS:
            return
        yield


async def run_sliced[T](work: Sliced[T]) -> T:
    """Run the computation and return its result, letting other tasks run between its slices."""
    while True:
        try:
            next(work)
        except StopIteration as stop:
            result: T = stop.value
            return result
        await trio.lowlevel.checkpoint()


def run_unsliced[T](work: Sliced[T]) -> T:
    """Run the computation in one step and return its result."""
    while True:
        try:
            next(work)
        except StopIteration as stop:
            result: T = stop.value
            return result
