"""The workloads of the comparison with Ceph, on this source and on an earlier commit.

A shared machine changes its speed within seconds, by more than most regressions. Both clusters therefore stay
up, and each workload alternates between them in short runs.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import astuple
from statistics import geometric_mean, median

from benchmarks import ceph, remote_rates
from benchmarks.embedded_open import BASELINE
from benchmarks.markdown import section, spread, table
from benchmarks.prepared_data import report_progress
from blockstore_cli.bench.command import BenchScenario
from tests.support.paths import ROOT
from tests.support.processes.release import CURRENT_SOURCE, released

N_ROUNDS, SECONDS = 6, 0.3
RATIO_MIN = 0.9
"""Lower ratios count as regressions."""


def start_worker(stack: ExitStack, commit: str, workloads: Sequence[BenchScenario]) -> subprocess.Popen[str]:
    """Start a cluster and a client of `commit`, or of this source if it is empty."""
    # The repository comes last on the path, so that it supplies only the benchmarks.
    script = (
        f"import runpy, sys; sys.path.append({str(ROOT)!r}); "
        "runpy.run_module('benchmarks.release_rates_worker', run_name='__main__')"
    )
    prefix = released(commit) if commit else CURRENT_SOURCE
    command = [*prefix, sys.executable, "-c", script, json.dumps([astuple(each) for each in workloads])]
    return stack.enter_context(
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    )


def read_response(worker: subprocess.Popen[str]) -> str:
    assert worker.stdout is not None
    if not (line := worker.stdout.readline()):
        raise RuntimeError(f"A worker exited with {worker.wait()}.")
    return line


def measure(only: Sequence[str] = (), n_rounds: int = N_ROUNDS, baseline: str = BASELINE) -> str:
    workloads = ceph.list_workloads(only, "tls")
    rows, medians = [], []
    with ExitStack() as stack:
        workers = [start_worker(stack, commit, workloads) for commit in (baseline, "")]
        for worker in workers:
            read_response(worker)
        for index, workload in enumerate(workloads):
            rates: list[list[float]] = [[], []]
            for number in range(n_rounds):
                for side in (number % 2, 1 - number % 2):
                    print(index, SECONDS, file=workers[side].stdin, flush=True)
                    rates[side].append(float(read_response(workers[side])))
            ratios = [new / old for old, new in zip(*rates, strict=True)]
            report_progress(f"{workload}: {spread(ratios)}")
            cells, scale = remote_rates.describe(workload)
            rows.append([*cells, *(f"{median(side) * scale:,.0f}" for side in rates), spread(ratios)])
            medians.append(median(ratios))
    return section(
        f"Comparison with {baseline}",
        f"""Each commit has a cluster of six nodes with TLS and a remote client. Both clusters stay up, and
        each workload alternates between them in {n_rounds} rounds of {SECONDS} s. The geometric mean of the
        ratios is {geometric_mean(medians):.2f}, and {sum(ratio < RATIO_MIN for ratio in medians)} of
        {len(medians)} are below {RATIO_MIN}. Command: `python -m benchmarks.release_rates`.""",
        table(["Workload", "Policy", "In flight", baseline, "Now", "Ratio"], rows),
    )


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.release_rates", description=__doc__)
    parser.add_argument(
        "--only", action="append", default=[], metavar="TEXT", help="run workloads whose name contains TEXT"
    )
    parser.add_argument(
        "--rounds", type=int, default=N_ROUNDS, help="number of rounds (default: %(default)s)"
    )
    parser.add_argument("--baseline", default=BASELINE, help="the commit to compare with")
    args = parser.parse_args()
    if args.rounds < 1:
        parser.error("--rounds must be at least 1")
    if not ceph.list_workloads(args.only, "tls"):
        parser.error("no workload's name contains the text of --only")
    print(measure(args.only, args.rounds, args.baseline))


if __name__ == "__main__":
    main()
