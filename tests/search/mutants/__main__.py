"""`python -m tests.search.mutants [NAME...]`: report which test kills each mutant, and how fast."""

from __future__ import annotations

import argparse
import signal
import sys
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from tests.search.mutants.copies import SourceCopyPool, copies_of
from tests.search.mutants.patch import PATCHES, Killer, Mutant, StalePatch, load_mutants
from tests.search.mutants.trial import (
    MutantTrial,
    check_baseline,
    failures,
    in_batches,
    median_seconds,
    survivors,
    try_mutant,
)
from tests.support.paths import ROOT
from tests.support.seeds import FIXED_SEED


def main(arguments: Sequence[str], root: Path = ROOT, patches: Path = PATCHES) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.search.mutants", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help="mutants in patches/ to run (default: all)")
    parser.add_argument(
        "--all", action="store_true", help="run all fast test tiers against surviving mutants"
    )
    parser.add_argument("--jobs", type=int, default=2, help="number of concurrent checks (default: 2)")
    parser.add_argument("--table", action="store_true", help="also print a table for docs/design/proof.md")
    parser.add_argument(
        "--simulations",
        action="store_true",
        help="run each mutant's simulation seeds instead of its killing tests",
    )
    parser.add_argument(
        "--seed", type=int, default=FIXED_SEED, help="random seed (default: %(default)s, as in CI)"
    )
    args = parser.parse_args(arguments)
    print(f"seed {args.seed}", flush=True)
    try:
        mutants = load_mutants(patches)
    except StalePatch as stale:
        print(stale)
        return 1
    unknown = set(args.names) - {mutant.name for mutant in mutants}
    if unknown or not mutants:
        print(f"Found no {', '.join(sorted(unknown)) or 'mutants'} in {patches}.")
        return 2
    chosen = [mutant for mutant in mutants if not args.names or mutant.name in args.names]
    if args.simulations:
        chosen = [replace(mutant, killers=mutant.simulations) for mutant in chosen if mutant.simulations]
    with copies_of(root, max(1, min(args.jobs, len(chosen)))) as copies:
        chosen, untried = _split_by_baseline(chosen, copies, args.seed)
        if not chosen:
            return 1
        trials: list[MutantTrial] = []
        for trial in copies.map(partial(try_mutant, whole_suite=args.all, seed=args.seed), chosen):
            trials.append(trial)
            print(_line(trial), flush=True)
    print(_summary(trials))
    if args.table:
        print(_table(trials))
    problems = survivors(trials) if args.simulations or args.names else failures(trials)
    if untried:
        problems.append(f"Not tried, because a baseline check failed: {' '.join(m.name for m in untried)}")
    for problem in problems:
        print(problem)
    return 1 if problems else 0


def _split_by_baseline(
    mutants: Sequence[Mutant], copies: SourceCopyPool, seed: int
) -> tuple[list[Mutant], list[Mutant]]:
    """Return the mutants whose killers are known to pass on the unmodified source, and the others."""
    batches = in_batches(killer for mutant in mutants for killer in mutant.killers)
    passed = set[Killer]()
    for index, wrong in enumerate(copies.map(partial(check_baseline, seed=seed), batches)):
        if wrong:
            print(f"A check does not pass on the source as it is:\n{wrong}", flush=True)
        else:
            passed.update(batches[index])
            print(f"baseline checks passed: batch {index + 1} of {len(batches)}", flush=True)
    return (
        [mutant for mutant in mutants if passed.issuperset(mutant.killers)],
        [mutant for mutant in mutants if not passed.issuperset(mutant.killers)],
    )


def _line(trial: MutantTrial) -> str:
    verdict = f"killed by {trial.killer.text}" if trial.killer is not None else "SURVIVED"
    if trial.killer is not None and trial.killer.tier == "integration":
        verdict += " (--tier=integration)"
    return f"{trial.seconds:6.1f} s  {trial.mutant.name:<36} {verdict}"


def _summary(trials: Sequence[MutantTrial]) -> str:
    killers = [trial.killer for trial in trials if trial.killer is not None]
    in_test = sum(killer.in_test for killer in killers)
    return (
        f"{len(killers)} of {len(trials)} mutants killed, {in_test} of them by `make test` alone; "
        f"median {median_seconds(trials):.1f} CPU seconds"
    )


def _table(trials: Sequence[MutantTrial]) -> str:
    rows = ["| mutant | description | killed by | CPU s |", "| --- | --- | --- | ---: |"]
    for trial in trials:
        killer = "nothing" if trial.killer is None else f"`{trial.killer.text}`"
        rows.append(f"| {trial.mutant.name} | {trial.mutant.bug} | {killer} | {trial.seconds:.1f} |")
    return "\n".join(rows)


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:]))
    except KeyboardInterrupt:
        print("\nInterrupted.")
        sys.exit(128 + signal.SIGINT)
