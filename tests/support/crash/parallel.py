"""Crash exploration of the operation sequences of a given length: all of them in parallel, or a sample."""

from __future__ import annotations

import random
import time
from collections.abc import Iterable, Sequence
from itertools import chain, takewhile
from typing import Any, NamedTuple

from tests.support.crash.explore import (
    DEPTH,
    STAGGERS,
    CrashCheckFailed,
    CrashExplorer,
    ExplorationCounts,
    sequences,
)
from tests.support.crash.node import NodeSubject
from tests.support.crash.raft import RaftSubject
from tests.support.spread import spread

SUBJECTS: dict[str, Any] = {"node": NodeSubject(), "raft": RaftSubject()}


class ExplorationResult(NamedTuple):
    counts: ExplorationCounts
    failures: list[str]
    cpu_seconds: float


PARTS = 24
"""More parts than CPUs, because their durations differ.

A multiple of six, because `make test` runs a sixth.
"""


def explore(
    name: str, n_operations: int, depth: int = DEPTH, processes: int | None = None, parts: Sequence[int] = ()
) -> ExplorationResult:
    """Explore the given `parts`, by default all of them, and return the combined outcome."""
    total = ExplorationResult(ExplorationCounts(), [], 0.0)
    tasks = [(name, n_operations, depth, part) for part in parts or range(PARTS)]
    for outcome in spread(_explore_share, tasks, processes, collects=True):
        total.counts.add(outcome.counts)
        total = ExplorationResult(
            total.counts, total.failures + outcome.failures, total.cpu_seconds + outcome.cpu_seconds
        )
    return total


def _explore_share(task: tuple[str, int, int, int]) -> ExplorationResult:
    name, n_operations, depth, part = task
    numbered = enumerate(sequences(SUBJECTS[name], n_operations))
    return _run(
        name, depth, (sequence for number, sequence in numbered if number // len(STAGGERS) % PARTS == part)
    )


def explore_sample(name: str, n_operations: int, depth: int, seed: int, seconds: float) -> ExplorationResult:
    """Explore sequences in random order in this process, at least one, until the time is over."""
    deadline = time.monotonic() + seconds
    candidates = list(sequences(SUBJECTS[name], n_operations))
    random.Random(seed).shuffle(candidates)
    further = takewhile(lambda _: time.monotonic() < deadline, candidates[1:])
    return _run(name, depth, chain(candidates[:1], further))


def _run(name: str, depth: int, chosen: Iterable[tuple[str, int | None, Sequence[str]]]) -> ExplorationResult:
    began = time.process_time()
    explorer = CrashExplorer[Any](SUBJECTS[name], depth)
    failures = list[str]()
    with explorer.subject.small_files():
        for sequence in chosen:
            explorer.limit_memory()
            try:
                explorer.run(*sequence)
            except CrashCheckFailed as failure:
                failures.append(str(failure))
    return ExplorationResult(explorer.counts, failures, time.process_time() - began)
