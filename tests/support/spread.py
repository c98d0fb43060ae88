"""Work of many seeds, spread over the processors.

Commands that try many seeds use all processors. `make test` spreads whole files over them (pytest-xdist), so
there a test's own work gets one process: fresh ones all the same, for each part of it."""

from __future__ import annotations

import gc
import multiprocessing
import os
from collections.abc import Callable, Iterable, Iterator
from typing import TypeVar

from blockstore.runtime.machine.freed_memory import keep_freed_memory

T = TypeVar("T")
R = TypeVar("R")


def n_processes() -> int:
    return 1 if "PYTEST_XDIST_WORKER" in os.environ else min(2, os.cpu_count() or 1)


def spread(
    run: Callable[[T], R], tasks: Iterable[T], processes: int | None = None, *, collects: bool = False
) -> Iterator[R]:
    """What `run` gives for each task, as they end. `run` is a module's function, for each task gets a new
    process: forked from one that has its module and runs nothing. It collects no garbage unless
    `collects`."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([run.__module__])
    with context.Pool(processes or n_processes(), _begin, (collects,), maxtasksperchild=1) as pool:
        yield from pool.imap_unordered(run, tasks)


def _begin(collects: bool) -> None:
    keep_freed_memory()
    if not collects:
        gc.disable()
