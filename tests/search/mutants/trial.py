"""Running a mutant's killing tests against a mutated copy of the source.

A check kills a mutant only if it runs and fails. One that is skipped, cannot start or hangs gives no verdict.
Each check must first pass on the unmodified copy, because a check that always fails would kill everything.
"""

from __future__ import annotations

import os
import select
import shlex
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Literal

from tests.search.mutants.copies import SourceCopy
from tests.search.mutants.patch import KILLER_FOLDERS, Killer, Mutant, StalePatch, read_source
from tests.support.seeds import FIXED_SEED, SEED_VARIABLE
from tests.support.system_calls import pidfd_open
from tests.support.waiting import LIMIT_VARIABLE

SECONDS_MAX = 600
"""The wall-clock limit for one check, because a mutant can make it hang."""
UNIT_HANG_SECONDS, HANG_SECONDS = 20, 90
"""How long a test waits for an event. Many mutants suppress one, so the usual limit would add hours."""
POLL_SECONDS = 0.1
TESTS_PER_BATCH = 40
TEARDOWN_SECONDS = 10
"""How long an interrupted check may take to stop its daemons and remove its mounts."""
PLUGINS = ("trio", "timeout", "hypothesispytest")
"""The pytest plugins that tests need. Loading all installed ones would take longer than most checks."""
MEDIAN_SECONDS_MAX = 10.0
FAILED = 1
"""The exit code with which pytest and the search commands report a failed check."""

Outcome = Literal["passed", "failed", "no verdict"]


@dataclass(frozen=True, slots=True)
class MutantTrial:
    mutant: Mutant
    killer: Killer | None  # None: it survived
    seconds: float  # CPU time of all checks that ran
    problem: str = ""


def run_check(
    killers: Sequence[Killer], copy: SourceCopy, seed: int = FIXED_SEED
) -> tuple[Outcome, float, str]:
    """Run the checks in one process. Return the outcome, the CPU seconds and the tail of the output."""
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join((str(copy.folder), str(copy.folder / "cli")))}
    environment.pop("PYTHONDONTWRITEBYTECODE", None)  # compiling would take longer than most checks
    environment |= {"PYTHONHASHSEED": "0", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    is_unit = all(killer.text.startswith("tests/unit/") for killer in killers)
    environment.setdefault(LIMIT_VARIABLE, str(UNIT_HANG_SECONDS if is_unit else HANG_SECONDS))
    environment.pop(SEED_VARIABLE, None)
    if seed != FIXED_SEED:
        environment[SEED_VARIABLE] = str(seed)
    with tempfile.TemporaryFile() as output:
        process = subprocess.Popen(
            _command(killers, seed), cwd=copy.folder, env=environment, start_new_session=True,
            stdin=subprocess.DEVNULL, stdout=output, stderr=subprocess.STDOUT,
        )  # fmt: skip
        seconds = _wait(process, copy.is_abandoned)
        output.seek(0)
        end = output.read().decode(errors="replace")[-2_000:]
    if process.returncode in (0, FAILED):
        return "failed" if process.returncode else "passed", seconds, end
    if process.returncode == -signal.SIGKILL:
        end = f"killed, or no end within {SECONDS_MAX} s"
    return "no verdict", seconds, end


def _wait(process: subprocess.Popen[bytes], given_up: threading.Event) -> float:
    """Wait for the process and return the CPU seconds used by it and its children."""
    deadline = time.monotonic() + SECONDS_MAX
    with open(pidfd_open(process.pid), "rb") as ended:
        while not select.select([ended], [], [], POLL_SECONDS)[0]:
            if given_up.is_set():
                os.killpg(process.pid, signal.SIGINT)
                select.select([ended], [], [], TEARDOWN_SECONDS)
                break
            if time.monotonic() > deadline:
                break
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)  # also children that outlived the check
    _, status, used = os.wait4(process.pid, 0)
    process.returncode = os.waitstatus_to_exitcode(status)
    return used.ru_utime + used.ru_stime


def _command(killers: Sequence[Killer], seed: int) -> list[str]:
    """Build the command. With the fixed seed, Hypothesis is derandomised as it is in CI."""
    if killers[0].is_pytest:
        options = ["-x", "-q", "--no-header", "--assert=plain", "--tb=native", "-p", "no:cacheprovider"]
        options.append("-rfEs")
        options += ["-m", "not extended_variant", "-k", "not radosgw"]  # The gate must see a kill.
        options += [word for plugin in PLUGINS for word in ("-p", plugin)]
        if seed != FIXED_SEED:
            options.append(f"--hypothesis-seed={seed}")
        return [sys.executable, "-m", "pytest", *options, *(killer.text for killer in killers)]
    python, *rest = shlex.split(killers[0].text)
    assert python == "python", killers[0].text
    return [sys.executable, *rest]


def in_batches(killers: Iterable[Killer]) -> list[list[Killer]]:
    """Group the distinct checks into batches that each run in one process within the time limit."""
    distinct = sorted(set(killers), key=lambda killer: killer.text)
    tests = [killer for killer in distinct if killer.is_pytest]
    batches = [tests[first : first + TESTS_PER_BATCH] for first in range(0, len(tests), TESTS_PER_BATCH)]
    return batches + [[killer] for killer in distinct if not killer.is_pytest]


def check_baseline(batch: Sequence[Killer], copy: SourceCopy, seed: int) -> str:
    """Run the checks on unmodified source. Return their output if they fail, or "" if they pass."""
    outcome, _, output = run_check(batch, copy, seed)
    return "" if outcome == "passed" else output or outcome


def order_killers(killers: Iterable[Killer]) -> list[Killer]:
    """Put the cheapest folders first. Simulations keep their order."""
    ranks = {folder.split("/")[1]: rank for rank, folder in enumerate(KILLER_FOLDERS)}
    return sorted(killers, key=lambda killer: ranks[killer.text.split("/")[1]] if killer.is_pytest else 0)


def try_mutant(mutant: Mutant, copy: SourceCopy, *, whole_suite: bool, seed: int) -> MutantTrial:
    """Apply the mutant to `copy`, run checks until one fails, and restore the source."""
    seconds = 0.0
    problem = ""
    try:
        source = read_source(copy.folder, mutant)
        changed = mutant.apply(source)
    except StalePatch as stale:
        return MutantTrial(mutant, None, seconds, str(stale))
    _write(copy.folder, changed)
    try:
        fallback = list(map(Killer, KILLER_FOLDERS[:4])) if whole_suite else []
        for killer in (*order_killers(mutant.killers), *fallback):
            if copy.is_abandoned.is_set():
                break
            outcome, spent, output = run_check([killer], copy, seed)
            seconds += spent
            if outcome == "failed":
                return MutantTrial(mutant, killer, seconds)
            if outcome == "no verdict" or "\nSKIPPED " in output:
                problem += f"{killer.text}: {output}\n"
        return MutantTrial(mutant, None, seconds, problem)
    finally:
        _write(copy.folder, source)


def _write(copy: Path, contents: Mapping[str, str]) -> None:
    """Write the files and delete their bytecode, which Python validates only by mtime in seconds and size."""
    for path, content in contents.items():
        (copy / path).write_text(content)
        for stale in (copy / path).parent.glob(f"__pycache__/{Path(path).stem}.*"):
            stale.unlink()


def survivors(trials: Sequence[MutantTrial]) -> list[str]:
    return [f"{trial.mutant.name} survived. {trial.problem}".strip() for trial in trials if not trial.killer]


def failures(trials: Sequence[MutantTrial]) -> list[str]:
    """Return a message for each survivor and each missed target."""
    wrong = survivors(trials)
    if (seconds := median_seconds(trials)) > MEDIAN_SECONDS_MAX:
        wrong.append(f"The median time is {seconds:.1f} s; the limit is {MEDIAN_SECONDS_MAX} s.")
    return wrong


def median_seconds(trials: Sequence[MutantTrial]) -> float:
    return median(trial.seconds for trial in trials)
