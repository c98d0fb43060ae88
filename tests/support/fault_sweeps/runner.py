"""Selecting and running the cases of both sweeps. This changes the process, so pytest must not call it."""

from __future__ import annotations

import gc
import os
import random
import tempfile
from collections import Counter
from collections.abc import Generator, Iterator, Sequence
from contextlib import contextmanager
from fnmatch import fnmatch
from pathlib import Path
from typing import NamedTuple

from tests.support.fault_sweeps import workload
from tests.support.fault_sweeps.files import FileSweep
from tests.support.fault_sweeps.interception import FileInterceptor
from tests.support.fault_sweeps.io_errors import IoErrorSweep
from tests.support.fault_sweeps.isolation import CaseFailed

GROUPS = ("files/1", "files/3", "io/1/closed", "io/1/killed", "io/3/closed", "io/3/killed")
FAILED = "FAILED"
CASES_PER_FORK = 25
"""A fork for each case would spend a quarter of its time on page faults."""
_TMPFS = "/dev/shm"


class CaseResult(NamedTuple):
    case: str
    outcome: str
    details: str = ""


class SweepRunner:
    """Runs cases one at a time, and prepares each group's store when it is first needed."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._interceptor = FileInterceptor(root)
        self._interceptor.install()
        self._sweeps = dict[str, FileSweep | IoErrorSweep]()
        # One run in this process imports everything and fills the caches for all forks.
        workload.inspect_store(root, 3, workload.prepare_store(root, 3, n_runs=1).ledger, 2)

    def _prepare(self, group: str) -> FileSweep | IoErrorSweep:
        if group not in self._sweeps:
            kind, n_directories, *start = group.split("/")
            self._sweeps[group] = (
                FileSweep(self._root, int(n_directories))
                if kind == "files"
                else IoErrorSweep(
                    self._root, self._interceptor, int(n_directories), is_killed=start == ["killed"]
                )
            )
        return self._sweeps[group]

    def list_rounds(self, pattern: str, seed: int) -> list[list[str]]:
        """Shuffle the matching cases into rounds, each of which has one of every set of similar cases."""
        literal = pattern.partition("*")[0]
        cases = [
            (f"{group}/{name}", similar)
            for group in GROUPS
            if group.startswith(literal) or literal.startswith(group)
            for name, similar in self._prepare(group).list_cases()
            if fnmatch(f"{group}/{name}", pattern)
        ]
        random.Random(seed).shuffle(cases)
        rounds, counts = dict[int, list[str]](), Counter[object]()
        for case, similar in cases:
            rounds.setdefault(counts[similar], []).append(case)
            counts[similar] += 1
        return list(rounds.values())

    def run_cases(self, cases: Sequence[str]) -> Iterator[CaseResult]:
        """Run I/O cases in batches. Those of a failed batch run again, each in a fork of its own."""
        for group in GROUPS:
            members = [case for case in cases if case.startswith(group)]
            for first in range(0, len(members), CASES_PER_FORK):
                batch, sweep = members[first : first + CASES_PER_FORK], self._prepare(group)
                if isinstance(sweep, FileSweep) or len(batch) == 1:
                    yield from map(self.run_case, batch)
                    continue
                try:
                    outcomes = sweep.run_batch([case.removeprefix(f"{group}/") for case in batch])
                except CaseFailed as failure:
                    results = list(map(self.run_case, batch))
                    if all(result.outcome != FAILED for result in results):
                        details = f"Its batch failed, although each case passes alone: {batch}\n{failure}"
                        results[0] = CaseResult(batch[0], FAILED, details)
                    yield from results
                else:
                    yield from map(CaseResult, batch, outcomes, strict=False)

    def run_case(self, case: str) -> CaseResult:
        group = next(filter(case.startswith, GROUPS))
        try:
            return CaseResult(case, self._prepare(group).run_case(case.removeprefix(f"{group}/")))
        except CaseFailed as failure:
            return CaseResult(case, FAILED, str(failure).replace(f"{self._root}/", ""))


@contextmanager
def open_runner() -> Generator[SweepRunner]:
    """Yield a runner whose stores are in a temporary directory, in memory if possible."""
    gc.disable()  # A collection would copy the pages of a fork, and run finalizers at varying times.
    parent = _TMPFS if os.access(_TMPFS, os.W_OK) else None
    with tempfile.TemporaryDirectory(prefix="sweep-", dir=parent) as directory, workload.small_stores():
        yield SweepRunner(Path(directory).resolve() / "store")
