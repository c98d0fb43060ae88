"""Install the Debian package on three booted machines and test operator workflows.

`make machines` runs this as root on Debian. Each of three stages is a child of the previous one:

    1. The host stage counts results and enforces the time limit.
    2. `supply` builds the root file system and packages in memory, in mount and PID namespaces.
    3. `try` adds a network namespace, boots the machines and runs the checks.

The namespaces disappear with the first stage. Control groups do not, so a cleanup process removes them.
"""

from __future__ import annotations

import argparse
import os
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

from tests.support.bare_debian import NAMESPACES, check_root_on_debian, run, stop
from tests.support.paths import ROOT
from tests.system.machines import control_groups
from tests.system.machines.report import FAILED, PASSED, passed
from tests.system.machines.supplies import gather

WORK = ROOT / "build" / "machines"
SECONDS_MAX = 1_700
"""About four times the duration on two idle cores."""


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.system.machines")
    parser.add_argument(
        "--cache",
        type=Path,
        default=WORK / "supplies",
        help="keep root folder and packages here; delete its folder `new` when the source has changed",
    )
    parser.add_argument("--stage", choices=("supply", "try"), help=argparse.SUPPRESS)
    parser.add_argument("--group", help=argparse.SUPPRESS)
    options = parser.parse_args()
    supplies, group = options.cache.resolve(), options.group or f"blockstore-machines-{os.getpid()}"
    command = [sys.executable, "-u", "-m", "tests.system.machines", f"--cache={supplies}", f"--group={group}"]
    if options.stage == "supply":
        supply(supplies)
        sys.exit(subprocess.run(["unshare", "--net", *command, "--stage=try"]).returncode)
    elif options.stage == "try":
        from tests.system.machines.checks import (
            run_all_checks,  # here, so that a broken library counts as a failure
        )

        run_all_checks(supplies, WORK, group)
    else:
        check_root_on_debian()
        signal.signal(signal.SIGTERM, stop)
        WORK.mkdir(parents=True, exist_ok=True)
        with control_groups.janitor(group):
            n_passed, n_failed = count([*NAMESPACES, *command, "--stage=supply"])
        print(f"{n_passed} passed, {n_failed} failed")
        sys.exit(bool(n_failed))


def supply(supplies: Path) -> None:
    began = time.monotonic()
    run("mount", "-t", "tmpfs", "tmpfs", WORK)
    os.environ["TMPDIR"] = str(WORK)
    gather(supplies)
    passed("root folder and packages are built", began)


def count(command: list[str]) -> tuple[int, int]:
    """Run the command and return the numbers of passed and failed checks. A nonzero exit is a failure."""
    n_passed = n_failed = 0
    began = time.monotonic()
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True) as inside:
        limit = threading.Timer(SECONDS_MAX, inside.kill)
        limit.start()
        try:
            for line in inside.stdout:
                print(line, end="", flush=True)
                n_passed += line.startswith(PASSED)
                n_failed += line.startswith(FAILED)
            code = inside.wait()
        finally:
            limit.cancel()
            inside.kill()
    print(f"== ended with {code} after {time.monotonic() - began:.0f} s; the limit is {SECONDS_MAX} s")
    return n_passed, n_failed + bool(code)


if __name__ == "__main__":
    main()
