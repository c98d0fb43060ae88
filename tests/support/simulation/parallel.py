"""Runs full-cluster seeds in several processes with different `PYTHONHASHSEED` values.

Running one seed in two processes reveals any dependence on string hashes.
"""

from __future__ import annotations

import multiprocessing
import os
import time
import traceback
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from contextlib import ExitStack, contextmanager

from tests.support.simulation.seed import SeedOutcome, run_seed

N_PROCESSES = 2


def run_shares(
    shares: Sequence[Iterable[int]], run: Callable[[int], SeedOutcome] = run_seed
) -> Generator[SeedOutcome]:
    """Yield outcomes as seeds finish, with one process per share.

    Shares may be infinite or share an iterator.
    """
    waiting = [iter(share) for share in shares]
    with _processes(len(shares)) as pools:
        running: dict[Future[SeedOutcome], int] = {}

        def start_next(number: int) -> None:
            for seed in waiting[number]:
                running[pools[number].submit(_run, run, seed)] = number
                return

        for number in range(len(shares)):
            start_next(number)
        while running:
            ended, _ = wait(running, return_when=FIRST_COMPLETED)
            for future in ended:
                start_next(running.pop(future))
                yield future.result()


def share_seeds(seeds: Iterable[int], n: int = N_PROCESSES) -> list[Iterator[int]]:
    """Return `n` shares that draw from one iterator."""
    return [iter(seeds)] * n


@contextmanager
def _processes(n: int) -> Generator[list[ProcessPoolExecutor]]:
    previous = os.environ.get("PYTHONHASHSEED")
    with ExitStack() as stack:
        pools: list[ProcessPoolExecutor] = []
        try:
            for number in range(1, n + 1):
                os.environ["PYTHONHASHSEED"] = str(number)
                pool = stack.enter_context(ProcessPoolExecutor(1, multiprocessing.get_context("spawn")))
                # Start the process now, so that it inherits this environment.
                pool.submit(_start, str(number)).result()
                pools.append(pool)
        finally:
            if previous is None:
                del os.environ["PYTHONHASHSEED"]
            else:
                os.environ["PYTHONHASHSEED"] = previous
        yield pools


def _start(hash_seed: str) -> None:
    assert os.environ["PYTHONHASHSEED"] == hash_seed


def _run(run: Callable[[int], SeedOutcome], seed: int) -> SeedOutcome:
    began = time.process_time()
    try:
        outcome = run(seed)
    except Exception:
        outcome = SeedOutcome(seed, [f"it ended with an exception:\n{traceback.format_exc()}"])
    outcome.cpu_seconds = time.process_time() - began
    return outcome
