"""Swarm tests of the protocol cores under random fault mixes; see `timed.py` and `walk.py`.

They also fail on too little activity. Replay with `python -m tests.search.cores SEED [--walk]`.
"""

from __future__ import annotations

import pytest

from tests.support.seeds import FIRST_SEED, seeds
from tests.support.simulation.cores.pool import format_failures, run_seeds
from tests.support.simulation.cores.timed import ACKNOWLEDGED_MIN, FAULTS_MIN, run_timed
from tests.support.simulation.cores.walk import STEPS, run_walk

N_TIMED = 10
N_WALKS = 60


@pytest.mark.timeout(3600)
def test_timed_seeds() -> None:
    chosen = seeds(N_TIMED)
    outcome = run_seeds(run_timed, chosen)
    assert not outcome.failures, format_failures(outcome, "")
    reports = outcome.reports
    assert len(reports) == len(chosen) >= N_TIMED
    assert min(report.n_faults for report in reports) >= FAULTS_MIN
    assert min(report.n_acknowledged for report in reports) >= ACKNOWLEDGED_MIN
    assert any(report.n_replayed for report in reports), "nothing was ever replayed"
    assert any(report.n_packed for report in reports), "nothing was ever packed"
    assert any(report.n_merged for report in reports), "no runs were ever merged"
    assert any(report.n_blocks_fetched for report in reports), "no block was ever missing"
    print(
        f"{len(reports):,} timed seeds from {FIRST_SEED} on: "
        f"{sum(report.n_faults for report in reports):,} faults, "
        f"{sum(report.n_acknowledged for report in reports):,} operations acknowledged, "
        f"{sum(report.cpu_seconds for report in reports):.0f} CPU s"
    )


@pytest.mark.timeout(3600)
def test_untimed_walks() -> None:
    chosen = seeds(N_WALKS)
    outcome = run_seeds(run_walk, chosen)
    assert not outcome.failures, format_failures(outcome, " --walk")
    reports = outcome.reports
    assert len(reports) == len(chosen) >= N_WALKS
    assert min(report.n_steps for report in reports) >= STEPS
    assert sum(report.n_faults for report in reports) > N_WALKS
    assert sum(report.n_acknowledged for report in reports) > N_WALKS
    print(
        f"{len(reports):,} walks from {FIRST_SEED} on: "
        f"{sum(report.n_steps for report in reports):,} steps, "
        f"{sum(report.n_faults for report in reports):,} faults, "
        f"{sum(report.cpu_seconds for report in reports):.0f} CPU s"
    )


def test_one_seed_always_gives_the_same_run() -> None:
    traces: list[list[str]] = [[], []]
    for trace in traces:
        run_timed(1, trace)
        run_walk(1, trace)
    assert traces[0] == traces[1]
    assert len(traces[0]) > 300
