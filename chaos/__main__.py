"""`python -m chaos`: injects faults into a real cluster and verifies that no data is lost.

    python -m chaos                       ten sequential kills with a random, printed seed
    python -m chaos --seed 7 --faults 20 --kinds kill,freeze
    python -m chaos --kinds all --at-once 2
    python -m chaos --minutes 60 --kinds all
    python -m chaos --minutes 20 --kinds none     only the load; fails if a node is evicted

`--kinds all` selects every fault that this machine supports. Partitions, full disks and power cuts need root.
They use private namespaces and disks (chaos/network.py, chaos/disks.py), which disappear however the run
ends. A long run consists of rounds of a few minutes, each with its own cluster and seed.

The exit code is 0 if all reads were consistent with the acknowledged writes, no client saw an error and no
write stall exceeded its limit. Otherwise it is 1, and the violations, the seed and the location of the logs
are printed. It is 2 if a requested fault kind is not supported on this machine.
"""

from __future__ import annotations

import argparse
import json
import random
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from types import FrameType

import trio

from chaos import network
from chaos.report import ChaosReport
from chaos.run import RoundResult, run
from chaos.schedule import CONCURRENT_FAULTS_MAX, DESCRIPTIONS, KINDS, SIGNAL_KINDS, FaultKind, plan

SECONDS_PER_FAULT = 6.0
"""Typical duration of one fault on two cores, including the pause, restart and recovery."""
FAULTS_PER_ROUND = 30
"""A round takes a few minutes, so that its data fits on the disks. A new cluster takes five seconds."""


def main() -> int:
    options = _options()
    kinds, skipped = _kinds(options.kinds)
    if skipped and not kinds:
        print(
            f"None of the faults {options.kinds} is supported on this machine: "
            f"{next(iter(skipped.values()))}",
            file=sys.stderr,
        )
        return 2
    if options.kinds != "all" and skipped:
        print(f"{', '.join(skipped)}: {next(iter(skipped.values()))}", file=sys.stderr)
        return 2
    if not set(kinds) <= set(SIGNAL_KINDS) and not network.is_inside():
        network.enter(sys.argv[1:])  # does not return
    signal.signal(signal.SIGTERM, _interrupt)  # clean up as after Ctrl-C
    seed = random.SystemRandom().randrange(1 << 32) if options.seed is None else options.seed
    report, seeds = _rounds(options, kinds, seed, skipped)
    for line in report.lines():
        _print_progress(options, line)
    if options.json:
        print(json.dumps(report.facts(seeds), indent=2))
    return 1 if report.problems else 0


def _rounds(
    options: argparse.Namespace, kinds: Sequence[FaultKind], seed: int, skipped: dict[str, str]
) -> tuple[ChaosReport, list[int]]:
    verdicts: list[RoundResult] = []
    seeds: list[int] = []
    until = time.monotonic() + (options.minutes or 0) * 60
    n_left = options.faults
    while True:
        n_faults = min(n_left, FAULTS_PER_ROUND)
        if options.minutes is not None:
            seconds_left = max(SECONDS_PER_FAULT, until - time.monotonic())
            n_faults = min(FAULTS_PER_ROUND, round(seconds_left / SECONDS_PER_FAULT))
        seeds.append(seed)
        verdicts.append(_round(options, kinds, seed, n_faults))
        report = ChaosReport(tuple(verdicts), skipped, options.busy)
        n_left -= n_faults
        is_over = time.monotonic() + SECONDS_PER_FAULT > until if options.minutes else n_left <= 0
        if report.problems or is_over:
            return report, seeds
        seed += 1


def _round(options: argparse.Namespace, kinds: Sequence[FaultKind], seed: int, n_faults: int) -> RoundResult:
    arguments = f"--seed {seed} --faults {n_faults} --kinds {','.join(kinds) or 'none'}"
    arguments += f" --at-once {options.at_once}"
    if options.nodes != 6:
        arguments += f" --nodes {options.nodes}"
    _print_progress(
        options, f"seed {seed}; repeat with: python -m chaos {arguments}{' --plain' if options.plain else ''}"
    )
    directory = Path(tempfile.mkdtemp(prefix="blockstore-chaos-"))
    keep_files = False
    try:
        verdict = trio.run(
            lambda: run(
                directory / "cluster",
                seed,
                plan(seed, n_faults, kinds, options.at_once),
                n_nodes=options.nodes,
                plain=options.plain,
                log=lambda text: _print_progress(options, text),
            ),
            strict_exception_groups=True,
        )
        keep_files = bool(ChaosReport((verdict,), {}, options.busy).problems)
        if keep_files:
            _print_progress(options, f"The cluster's files and the daemons' logs are kept in {directory}.")
        return verdict
    finally:
        if not keep_files:
            shutil.rmtree(directory, ignore_errors=True)


def _kinds(text: str) -> tuple[tuple[FaultKind, ...], dict[str, str]]:
    """Return the requested fault kinds that are supported, and the reason for each unsupported one."""
    requested: tuple[FaultKind, ...] = (
        KINDS if text == "all" else tuple(kind for kind in KINDS if kind in text.split(","))
    )
    special = [kind for kind in requested if kind not in SIGNAL_KINDS]
    why = network.why_unsupported() if special and not network.is_inside() else ""
    if not why:
        return requested, {}
    usual: tuple[FaultKind, ...] = tuple(kind for kind in requested if kind not in special)
    return usual, dict[str, str](dict.fromkeys(special, why))


def _print_progress(options: argparse.Namespace, text: str) -> None:
    """Print a progress message. With --json it goes to stderr, so that stdout holds only the report."""
    print(text, flush=True, file=sys.stderr if options.json else sys.stdout)


def _interrupt(number: int, frame: FrameType | None) -> None:
    raise KeyboardInterrupt


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m chaos",
        description="Inject faults into a real cluster and verify that no acknowledged write is lost.",
        epilog="kinds: " + "; ".join(f"{kind}: {description}" for kind, description in DESCRIPTIONS.items()),
    )
    parser.add_argument("--seed", type=int, help="repeat the fault schedule of the run with this seed")
    parser.add_argument("--faults", type=int, default=10, help="number of faults to inject (default 10)")
    parser.add_argument("--minutes", type=float, help="run for about this many minutes, instead of --faults")
    parser.add_argument(
        "--kinds",
        default="kill",
        help="comma-separated fault kinds, 'all' for every kind that this machine supports, or 'none' to "
        "check that load alone evicts no node (default kill)",
    )
    parser.add_argument(
        "--at-once",
        type=int,
        default=1,
        help=f"maximum number of concurrent faults, 1 to {CONCURRENT_FAULTS_MAX} (default 1)",
    )
    parser.add_argument(
        "--nodes", type=int, default=6, help="number of daemons (default 6, the minimum for ec(4,2))"
    )
    parser.add_argument("--plain", action="store_true", help="run the cluster without TLS")
    parser.add_argument(
        "--busy",
        action="store_true",
        help="report gaps between writes without enforcing their limits, for use on a busy machine",
    )
    parser.add_argument("--json", action="store_true", help="print the report as JSON")
    options = parser.parse_args()
    requested = set() if options.kinds == "none" else set(options.kinds.split(","))
    if options.kinds != "all" and not requested <= set(KINDS):
        parser.error(f"--kinds must be 'all', 'none' or a comma-separated list of: {', '.join(KINDS)}")
    if not 6 <= options.nodes <= 200:
        parser.error("--nodes must be between 6, the minimum for ec(4,2), and 200")
    if not 1 <= options.at_once <= CONCURRENT_FAULTS_MAX:
        parser.error(
            f"--at-once must be between 1 and {CONCURRENT_FAULTS_MAX}, the most that the policies tolerate"
        )
    if options.faults < 1:
        parser.error("--faults must be at least 1")
    if options.plain and (options.kinds == "all" or not requested <= set(SIGNAL_KINDS)):
        parser.error(
            f"--plain clusters run on loopback, which supports only these faults: {', '.join(SIGNAL_KINDS)}"
        )
    return options


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        print("Interrupted. The cluster has been cleaned up.", file=sys.stderr)
        sys.exit(130)
