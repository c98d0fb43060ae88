"""`python -m tests.search.fault_sweeps [PATTERN]`: the sweeps of I/O errors and of files.

See `tests/support/fault_sweeps/` and docs/design/proof.md.
"""

from __future__ import annotations

import argparse
import json
import logging
import multiprocessing
import os
import signal
import sys
import time
from collections import Counter
from collections.abc import Iterator
from itertools import chain
from multiprocessing.connection import Connection, wait
from pathlib import Path

from tests.support.fault_sweeps.runner import FAILED, CaseResult, open_runner
from tests.support.paths import ROOT
from tests.support.processes.release import source_of

MODULE = "tests.search.fault_sweeps"
PROGRESS_SECONDS = 30


def _parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog=f"python -m {MODULE}")
    parser.add_argument(
        "pattern", nargs="?", default="*", help="a case, or a pattern such as 'files/*' or 'io/1/*'"
    )
    parser.add_argument("--rounds", type=int, help="run only this many of each set of similar cases")
    parser.add_argument("--sample", type=int, help="run only this many cases")
    parser.add_argument("--seed", type=int, default=0, help="selects the order of the cases")
    parser.add_argument("--jobs", type=int, default=1, help="the number of worker processes")
    parser.add_argument("--results", type=Path, help="append results to this file, and skip the cases in it")
    parser.add_argument("--commit", help="test the source of this commit, given by its hash")
    parser.add_argument("--verbose", action="store_true", help="show the store's log")
    return parser.parse_args()


def _select_source(commit: str | None) -> None:
    """Restart this process with the source to test and a fixed hash seed, unless it has them already."""
    variables = {"PYTHONHASHSEED": "0"}
    if commit:
        variables.update(assignment.split("=", 1) for assignment in source_of(commit)[1:])
        variables["PYTHONPATH"] += f"{os.pathsep}{ROOT}"
    if not variables.items() <= os.environ.items():
        os.execve(sys.executable, [sys.executable, "-m", MODULE, *sys.argv[1:]], os.environ | variables)


def _run_share(options: argparse.Namespace, job: int, finished: set[str], parent: Connection) -> None:
    """Send the number of this worker's cases, and then each result."""
    with open_runner() as runner:
        rounds = runner.list_rounds(options.pattern, options.seed)[: options.rounds]
        selected = list(chain(*rounds))[: options.sample]
        share = [case for case in selected if case not in finished][job :: options.jobs]
        parent.send(len(share))
        if options.verbose:
            logging.disable(logging.NOTSET)
            logging.basicConfig(level=logging.INFO)
        for result in runner.run_cases(share):
            parent.send(result)


def _run_workers(options: argparse.Namespace, finished: set[str]) -> Iterator[CaseResult]:
    """Yield the workers' results and print the progress."""
    context, workers = multiprocessing.get_context("fork"), {}
    for job in range(options.jobs):
        reader, writer = context.Pipe(duplex=False)
        workers[reader] = context.Process(
            target=_run_share, args=(options, job, finished, writer), daemon=True
        )
        workers[reader].start()
        writer.close()
    n_cases, n_done, printed_at = sum(reader.recv() for reader in workers), 0, time.monotonic()
    print(f"{n_cases} cases to run", flush=True)
    while workers:
        ready = wait(list(workers))
        for reader in [reader for reader in workers if reader in ready]:
            try:
                yield reader.recv()
                n_done += 1
            except EOFError:
                workers.pop(reader).join()
        if time.monotonic() > printed_at + PROGRESS_SECONDS:
            printed_at = time.monotonic()
            print(f"{n_done} of {n_cases} cases", flush=True)
    if n_done != n_cases:
        sys.exit("A worker ended before it had run all of its cases.")


def main() -> int:
    options = _parse_options()
    _select_source(options.commit)
    logging.disable()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # End the workers, which remove their directories.
    replay = f"python -m {MODULE} --verbose" + (f" --commit {options.commit}" if options.commit else "")
    with open(options.results or os.devnull, "a+") as record:
        record.seek(0)
        results = [CaseResult(*json.loads(line)) for line in record]
        for result in _run_workers(options, {result.case for result in results}):
            results.append(result)
            print(json.dumps(result), file=record, flush=True)
            if result.outcome == FAILED:
                print(f"{FAILED}: {replay} {result.case}\n{result.details}\n", flush=True)
    outcomes = Counter(result.outcome for result in results)
    counts = ", ".join(f"{count} {outcome}" for outcome, count in sorted(outcomes.items()))
    print(f"{len(results)} cases: {counts}; {sum(os.times()[:4]):.0f} CPU seconds")
    return int(FAILED in outcomes or not results)


if __name__ == "__main__":
    sys.exit(main())
