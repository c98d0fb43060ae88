"""Run many seeded tasks in parallel processes.

Under pytest-xdist, which already uses all CPUs, a test runs one task at a time. Each task always gets a fresh
process.
"""

from __future__ import annotations

import gc
import multiprocessing
import os
from collections.abc import Callable, Iterable, Iterator

from blockstore.runtime.machine.malloc_tuning import keep_freed_memory


def n_processes() -> int:
    return 1 if "PYTEST_XDIST_WORKER" in os.environ else min(2, os.cpu_count() or 1)


def spread[T, R](
    run: Callable[[T], R], tasks: Iterable[T], processes: int | None = None, *, collects: bool = False
) -> Iterator[R]:
    """Yield the result of `run` for each task, in order of completion.

    `run` must be a module-level function, because each task runs in a new process from a fork server. Garbage
    collection is disabled there unless `collects` is true.
    """
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([run.__module__])
    with context.Pool(processes or n_processes(), _begin, (collects,), maxtasksperchild=1) as pool:
        yield from pool.imap_unordered(run, tasks)


def _begin(collects: bool) -> None:
    keep_freed_memory()
    if not collects:
        gc.disable()
