"""Durability of acknowledged writes while daemons are killed under load.

This is `python -m chaos` with more frequent kills: two daemons at a time, including the control plane leader
and bucket owners. Clients are lighter, to leave CPU for restarting daemons. The 3 s failover target applies
to one kill on an idle machine; this test only requires that no request exceeds its 30 s timeout, and prints
the longest gap.

Replay it under the default load with `python -m chaos --seed 20 --faults 8 --at-once 2`.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from chaos.report import ChaosReport
from chaos.run import run
from chaos.schedule import plan
from chaos.workload import LoadSettings

SEED = 20
N_KILLS = 8
N_NODES = 6
LIGHT = LoadSettings(n_writers=2, pace=0.01)
CALL_SECONDS_MAX = 30.0


@pytest.mark.timeout(600)  # Normally takes 30 s. The margin is for busy machines.
async def test_kills_under_load_lose_and_corrupt_nothing(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    log_lines: list[str] = []
    steps = plan(SEED, N_KILLS, ("kill",), 2, hold=(0.2, 1.0), pause=(0.2, 0.6))
    verdict = await run(
        tmp_path / "cluster", SEED, steps, n_nodes=N_NODES, plain=False, log=log_lines.append, load=LIGHT
    )
    report = ChaosReport((verdict,), {})
    log_lines += report.lines()
    assert verdict.violations == [], "\n".join(log_lines)

    assert report.counts() == {"kill": N_KILLS}
    assert verdict.n_kills == N_KILLS + N_NODES  # Every node is also killed before the final read.
    assert verdict.n_hits("leader") >= 2
    assert verdict.n_hits("owner") >= 2
    assert verdict.n_writes >= 50
    assert verdict.n_reads >= 100
    assert verdict.n_snapshots == 2 * 2 * len(steps)  # Two buckets, before and during each step.
    assert verdict.n_device_writes >= 20
    assert verdict.n_device_snapshots == len(steps)
    # A bound on real time: a longer outage would fail calls that use the default timeout.
    assert report.longest_gap_together() < CALL_SECONDS_MAX
    with capsys.disabled():
        print(
            f"\n{verdict.n_kills} kills, {verdict.n_writes} acknowledged writes, {verdict.n_reads} reads "
            f"checked, longest gap {report.longest_gap_together():.2f} s, in {verdict.seconds:.0f} s"
        )
