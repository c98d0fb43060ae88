"""`python -m chaos.endurance`: real programs use a full store on modest hardware, under faults.

The exit code is 0 if the run passes, 1 if it fails, and 2 if this machine cannot run it. The report and the
logs go to build/endurance/SEED/. chaos/README.md describes the checks.
"""

from __future__ import annotations

import argparse
import os
import random
import shutil
import signal
import sys
import tempfile
from dataclasses import asdict, replace
from pathlib import Path

from chaos import network
from chaos.endurance.profile import SHORT, EnduranceProfile
from chaos.endurance.report import EnduranceReport, describe_failure
from chaos.endurance.run import run_endurance
from chaos.endurance.users.base import UserSettings
from chaos.endurance.users.database import find_postgres

DAYS_MAX = 200


def _parse_options() -> tuple[int, EnduranceProfile, tuple[str, ...]]:
    parser = argparse.ArgumentParser(prog="python -m chaos.endurance", description=__doc__)
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32), help="default: random")
    parser.add_argument("--short", action="store_true", help="run for a few minutes on smaller, faster disks")
    parser.add_argument("--encrypt", action="store_true", help="encrypt the nodes' disks")
    parser.add_argument(
        "--source",
        type=Path,
        default=Path(__file__).parents[2],
        help="the checkout to test (default: this one)",
    )
    defaults = {name: value for name, value in asdict(EnduranceProfile()).items() if name != "is_encrypted"}
    for name, value in defaults.items():
        parser.add_argument(
            f"--{name.replace('_', '-')}", type=type(value), metavar="N", help=f"default: {value:g}"
        )
    options = parser.parse_args()
    changes = {name: value for name in defaults if (value := getattr(options, name)) is not None}
    profile, tree = (
        replace(SHORT if options.short else EnduranceProfile(), is_encrypted=options.encrypt, **changes),
        options.source.resolve(),
    )
    if not all(value > 0 for value in changes.values()):
        parser.error("Sizes, rates and durations must be positive.")
    if not 3 <= profile.seconds / profile.day_seconds <= DAYS_MAX:
        parser.error(f"A run needs 3 to {DAYS_MAX} days. Change --minutes or --day-seconds.")
    if not (tree / "blockstore" / "__init__.py").is_file():
        parser.error(f"{tree} is not a checkout of blockstore.")
    if not network.is_inside() and (reason := network.why_unsupported()):
        parser.error(f"The test {reason}.")
    if not (find_postgres() and shutil.which("mkfs.xfs") and shutil.which("nbdfuse")):
        parser.error("The test needs Debian's packages postgresql, xfsprogs and libnbd-bin.")
    return options.seed, profile, ("env", "PYTHONSAFEPATH=1", f"PYTHONPATH={tree}{os.pathsep}{tree / 'cli'}")


def main() -> int:
    seed, profile, source = _parse_options()
    if not network.is_inside():
        network.enter(sys.argv[1:], "chaos.endurance")
    signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))
    report = EnduranceReport(seed, profile)
    with tempfile.TemporaryDirectory(prefix="blockstore-endurance-") as name:
        directory = Path(name).resolve()
        directory.chmod(0o711)  # PostgreSQL runs as its own user.
        report.log(f"Starting the cluster for seed {seed} in {directory}")
        try:
            run_endurance(UserSettings(directory, seed, profile, source), report)
        except BaseException as error:
            report.problems += describe_failure(error)
        report.has_ended = True
        report.write()
        for log in directory.glob("*.log"):
            shutil.copy(log, report.directory)
    for name, value in report.totals.items():
        print(f"{name}: {value:.4g}")
    for problem in report.problems:
        print(f"VIOLATION: {problem}")
    report.log(f"{'FAILED' if report.problems else 'Passed'}. See {report.directory / 'report.html'}.")
    return int(bool(report.problems))


if __name__ == "__main__":
    sys.exit(main())
