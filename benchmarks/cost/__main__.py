"""Count the work of one operation over all processes, and compare the checkout with a commit."""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

from benchmarks.cost.limits import ALLOWANCES, LAST_RELEASE, find_regressions
from benchmarks.cost.meter import MeterFailed, OperationCost, measure
from benchmarks.cost.workloads import GROUPS
from tests.support.paths import ROOT
from tests.support.processes.release import RELEASE_CACHE, source_of

N_FUNCTIONS = 8
ROUNDS_MAX = 3
"""A background timer that fires during a short workload adds to its count, so a failure is measured again."""
COLUMNS = ("bytecodes", "frames", "syncs", "frame_bytes", "written_bytes")


def _measure_source(label: str, source: Path, groups: Sequence[str]) -> dict[str, OperationCost]:
    costs = {}
    for name, cost in measure(source, groups):
        print(f"{label}: {name}", file=sys.stderr, flush=True)
        if not cost.totals["bytecodes"] or (name.startswith("remote put") and not all(cost.totals.values())):
            raise MeterFailed(f"The probe does not fit this source or this Python: {name} has {cost.totals}.")
        costs[name] = cost
    return costs


def _keep_lowest(lowest: dict[str, OperationCost], costs: dict[str, OperationCost]) -> None:
    for name, cost in costs.items():
        lowest[name] = min(lowest.get(name, cost), cost, key=lambda each: each.totals["bytecodes"])


def _format_cell(column: str, old: float, new: float) -> str:
    if column in ("frames", "syncs"):
        return f"{new:.2f} {new - old:+7.2f}"
    return f"{new:,.0f} {new / old - 1:+7.1%}" if old else f"{new:,.0f} {'':7}"


def _print_changed_functions(old: OperationCost, new: OperationCost) -> None:
    changes = Counter(new.functions)
    changes.subtract(old.functions)
    for function in sorted(changes, key=lambda name: -abs(changes[name]))[:N_FUNCTIONS]:
        print(f"{changes[function]:+12,.0f} bytecodes in {function}")


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.cost", description=__doc__)
    parser.add_argument("commit", nargs="?", default=LAST_RELEASE, help="default: the last release")
    parser.add_argument("--only", action="append", choices=GROUPS, help="run only this group of workloads")
    parser.add_argument("--why", action="store_true", help="always list the functions that changed most")
    parser.add_argument("--scoped", action="store_true", help="give the checkout's remote client a scope")
    args = parser.parse_args()
    command = ["git", "rev-parse", "--verify", "--quiet", f"{args.commit}^{{commit}}"]
    if not (
        commit := subprocess.run(
            command, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=False
        ).stdout.strip()
    ):
        parser.error(f"{args.commit!r} is not a commit of this repository")
    source_of(commit)
    groups = [group for group in GROUPS if not args.only or group in args.only]
    allowances = ALLOWANCES if commit.startswith(LAST_RELEASE) else ()
    old: dict[str, OperationCost] = {}
    new: dict[str, OperationCost] = {}
    try:
        for _ in range(ROUNDS_MAX):
            os.environ["COST_WITH_SCOPE"] = ""
            _keep_lowest(old, _measure_source(args.commit, RELEASE_CACHE / commit, groups))
            os.environ["COST_WITH_SCOPE"] = "1" * args.scoped
            _keep_lowest(new, _measure_source("checkout", ROOT, groups))
            regressions = {
                name: find_regressions(name, old[name].totals, new[name].totals, allowances) for name in new
            }
            if not any(regressions.values()):
                break
    except MeterFailed as failure:
        parser.exit(2, f"{failure}\n")
    print(f"\nCounts per operation, and their change since {args.commit}")
    print(f"{'':28}", *(f"{column.replace('_', ' '):>18}" for column in COLUMNS))
    for name, cost in new.items():
        cells = (_format_cell(column, old[name].totals[column], cost.totals[column]) for column in COLUMNS)
        print(f"{name:28}", *(f"{cell:>18}" for cell in cells))
    for name, counts in regressions.items():
        if counts or args.why:
            print(f"\nFAILED: {name} has more {' and '.join(counts)}." if counts else f"\n{name}")
            _print_changed_functions(old[name], new[name])
    return int(any(regressions.values()))


if __name__ == "__main__":
    sys.exit(main())
