"""Run the randomised pytest tests with fresh seeds until the time is over.

These are the test files that import Hypothesis or tests.support.seeds. Each file runs in its own process with
its own seed. The order is shuffled, so that short runs do not always cover the same files."""

from __future__ import annotations

import argparse
import itertools
import os
import random
import re
import shlex
import signal
import subprocess
import sys
import time

from tests.support.paths import ROOT
from tests.support.seeds import SEED_VARIABLE

TIERS = ("unit", "api", "regression", "smoke", "integration", "extended")
SEEDED_IMPORT = re.compile(r"^(from|import) (hypothesis|tests\.support(\.| import .*)seeds)\b", re.MULTILINE)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.search.seeded_tests", description=__doc__)
    parser.add_argument("--minutes", type=float, default=5.0, help="duration in minutes (default: 5)")
    parser.add_argument(
        "--first-seed", type=int, default=random.randrange(10**9), help="first seed (default: random)"
    )
    options = parser.parse_args()
    deadline = time.monotonic() + 60 * options.minutes
    rng = random.Random(options.first_seed)
    paths = list_seeded_files()
    rng.shuffle(paths)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    failed_commands: list[str] = []
    n_runs = 0
    for path in itertools.cycle(paths):
        seed = rng.randrange(10**6, 10**9)
        variables = {"PYTHONHASHSEED": "0", SEED_VARIABLE: str(seed)}
        arguments = ["-m", "pytest", f"--hypothesis-seed={seed}", path]
        command = shlex.join(
            [*(f"{name}={value}" for name, value in variables.items()), "python", *arguments]
        )
        print(command, flush=True)
        if _run_python(arguments, variables) != 0:
            failed_commands.append(command)
        n_runs += 1
        if time.monotonic() >= deadline:
            break
    for command in failed_commands:
        print(f"FAILED: {command}")
    print(f"{n_runs} runs, {min(n_runs, len(paths))} of {len(paths)} files; {len(failed_commands)} failed")
    return int(bool(failed_commands) or not n_runs)


def list_seeded_files() -> list[str]:
    return sorted(
        str(path.relative_to(ROOT))
        for tier in TIERS
        for path in (ROOT / "tests" / tier).rglob("test_*.py")
        if SEEDED_IMPORT.search(path.read_text())
    )


def _run_python(arguments: list[str], variables: dict[str, str]) -> int:
    """Return the exit code. If interrupted, let pytest tear down its fixtures first."""
    with subprocess.Popen([sys.executable, *arguments], cwd=ROOT, env=os.environ | variables) as process:
        try:
            return process.wait()
        except KeyboardInterrupt:
            process.send_signal(signal.SIGINT)
            process.wait()
            raise SystemExit(128 + signal.SIGINT) from None


if __name__ == "__main__":
    sys.exit(main())
