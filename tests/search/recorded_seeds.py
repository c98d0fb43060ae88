"""Replay the seeds that have found bugs in the core and cluster simulations.

Exits with 0 if all invariants held. Otherwise prints a replay command for each failed seed and exits with 1.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Iterator

from tests.support.simulation.cores.pool import format_failures, run_here
from tests.support.simulation.cores.regression_seeds import TIMED, WALKS
from tests.support.simulation.cores.timed import run_timed
from tests.support.simulation.cores.walk import run_walk
from tests.support.simulation.coverage import run_retiring_seed
from tests.support.simulation.parallel import run_shares, share_seeds
from tests.support.simulation.regression_seeds import REGRESSION_SEEDS, RETIRING_SEEDS, SPACE_SEEDS
from tests.support.simulation.report import show
from tests.support.simulation.space.seed import run_space_seed


def main() -> int:
    argparse.ArgumentParser(prog="python -m tests.search.recorded_seeds", description=__doc__).parse_args()
    n_seeds = n_failed = 0
    for failure in _replay_all():
        n_seeds += 1
        if failure:
            n_failed += 1
            print(failure, flush=True)
    print(f"{n_seeds} recorded seeds; {n_failed} failed")
    return int(n_failed > 0)


def _replay_all() -> Iterator[str]:
    """Yield a failure report for each seed, or an empty string if it passed."""
    for seed in TIMED:
        yield format_failures(run_here(run_timed, [seed]), "")
    for seed in WALKS:
        yield format_failures(run_here(run_walk, [seed]), " --walk")
    for outcome in run_shares(share_seeds(REGRESSION_SEEDS)):
        yield show(outcome) if outcome.violations else ""
    for outcome in run_shares(share_seeds(SPACE_SEEDS), run_space_seed):
        yield show(outcome, is_space=True) if outcome.violations else ""
    for seed in RETIRING_SEEDS:
        outcome, _ = run_retiring_seed(seed)
        report = f"{show(outcome)}\n    with the same settings: --cover-retiring {seed}"
        yield report if outcome.violations else ""


if __name__ == "__main__":
    sys.exit(main())
