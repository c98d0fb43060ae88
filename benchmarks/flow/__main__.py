"""Measure transfers over slow links, on slow disks and with a failing member. This needs root.

Each line shows goodput as a share of the bottleneck, and the bytes that crossed it per byte needed (B/B).
A SOURCE is a directory with a source tree, or a commit. The exit status is 1 if a goal is missed.
"""

from __future__ import annotations

import argparse
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

from benchmarks.flow.cases import FlowCase, check_goals, format_result, select_cases
from benchmarks.flow.run import FlowOptions, run_case
from benchmarks.flow.testbed import NODE_HOSTS
from blockstore.errors import BlockStoreError
from chaos import network
from tests.support.paths import ROOT
from tests.support.processes.release import CURRENT_SOURCE, source_of

OVERHEAD_SECONDS_MAX = 120
"""The time that a case may spend on setup and verification."""


class _CaseTimeout(BaseException):
    """The alarm of a case. It is not an Exception, so that no retry loop catches it."""


def _raise_timeout(*_: object) -> None:
    raise _CaseTimeout("The time limit expired during setup or verification.")


def _resolve_source(source: str) -> tuple[str, ...]:
    """Return the command prefix that runs a source tree or a commit."""
    tree = Path(source).resolve()
    if (tree / "blockstore" / "__init__.py").is_file():
        return (*CURRENT_SOURCE, f"PYTHONPATH={tree}{os.pathsep}{tree / 'cli'}")
    command = ["git", "rev-parse", "--verify", "--quiet", f"{source}^{{commit}}"]
    commit = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False).stdout.strip()
    if not commit:
        raise ValueError(f"{source!r} is neither a source tree nor a commit of this repository.")
    return source_of(commit)


def _report_case(case: FlowCase, options: FlowOptions, logs: Path | None) -> bool:
    """Run the case, print its line and return True if it met its goals."""
    seconds = options.limit_seconds + (options.saturation_seconds if case.operation == "mixed" else 0)
    with tempfile.TemporaryDirectory(prefix="blockstore-flow-") as directory:
        signal.alarm(int(seconds) + OVERHEAD_SECONDS_MAX)
        try:
            result = run_case(case, options, Path(directory).resolve())
        except (BlockStoreError, OSError, _CaseTimeout) as error:
            print(f"{case.name:21} MISSED {type(error).__name__}: {error}", flush=True)
            return False
        finally:
            signal.alarm(0)
            if logs:
                (logs / case.name).mkdir(parents=True, exist_ok=True)
                for path in (*Path(directory).glob("*.log"), *Path(directory).glob("*.jsonl")):
                    shutil.copy(path, logs / case.name)
    print(format_result(case, result), flush=True)
    return all(check_goals(case, result).values())


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.flow", description=__doc__)
    parser.add_argument("cases", nargs="*", help="names or globs (default: all except saturated*)")
    parser.add_argument("--list", action="store_true", help="print the names of the cases")
    parser.add_argument("--api", choices=("blocking", "trio", "asyncio"), default="blocking")
    parser.add_argument("--tcp", choices=("cubic", "bbr", "reno"), help="default: that of this machine")
    parser.add_argument("--seconds", type=float, default=600, help="duration of saturated* (default: 600)")
    parser.add_argument("--limit", type=float, default=60, help="seconds for transfers to end (default: 60)")
    parser.add_argument("--logs", type=Path, metavar="DIR", help="keep the INFO logs in DIR/CASE/")
    parser.add_argument("--source", default=str(ROOT), help="for nodes and clients (default: this tree)")
    parser.add_argument("--nodes-from", metavar="SOURCE", help="one source, or three separated by commas")
    parser.add_argument("--clients-from", metavar="SOURCE", help="the source of the measured clients")
    args = parser.parse_args()
    try:
        cases = select_cases(args.cases or (["*"] if args.list else []))
        nodes = [_resolve_source(source) for source in (args.nodes_from or args.source).split(",")]
        clients = _resolve_source(args.clients_from or args.source)
    except ValueError as error:
        parser.error(str(error))
    if len(nodes) not in (1, len(NODE_HOSTS)):
        parser.error("--nodes-from takes one source or three.")
    if min(args.seconds, args.limit) <= 0:
        parser.error("--seconds and --limit must be positive.")
    if args.list:
        print(*(case.name for case in cases), sep="\n")
        return 0
    if not network.is_inside():
        if reason := network.why_unsupported():
            parser.exit(2, f"This benchmark {reason}.\n")
        os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # Otherwise every process compiles the source again.
        network.enter(sys.argv[1:], "benchmarks.flow")
    signal.signal(signal.SIGALRM, _raise_timeout)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # A frozen daemon cannot exit by itself.
    options = FlowOptions(
        args.api, nodes * (len(NODE_HOSTS) // len(nodes)), clients, args.seconds, args.limit, args.tcp
    )
    n_missed = sum(not _report_case(case, options, args.logs) for case in cases)
    return int(n_missed > 0)


if __name__ == "__main__":
    sys.exit(main())
