"""Python environments in a mount: `uv pip install` and Optuna's journal. It needs root."""

from __future__ import annotations

import argparse
import os
import sys
import time
import zipfile
from collections import Counter
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple

from benchmarks.comparison import resolve_commit
from benchmarks.markdown import table
from benchmarks.mounts import MeteredMount
from benchmarks.prepared_data import prepared, report_progress
from benchmarks.workday import COMMITS, SETTLE_SECONDS, create_tree, time_command
from blockstore_cli.signals import interrupt_on_termination

PACKAGES = ("numpy", "pandas")
JOBS = ("install", "cached", "optuna")
LOOKUPS = ("Lookup", "LookupMany")
N_TRIALS = 100
STUDY = f"""
import sys, optuna
from optuna.storages.journal import JournalFileBackend, JournalStorage
optuna.logging.set_verbosity(optuna.logging.WARNING)
storage = JournalStorage(JournalFileBackend(sys.argv[1]))
study = optuna.create_study(storage=storage, sampler=optuna.samplers.RandomSampler(seed=1))
study.optimize(lambda trial: sum(trial.suggest_float(name, -1, 1) for name in "xy"), n_trials={N_TRIALS})
"""
"""A trial appends four records: its start, two parameters and its result."""


class Wheels(NamedTuple):
    folder: Path
    packages: Sequence[str]
    n_files: int


class Job(NamedTuple):
    label: str
    command: Sequence[str | Path]
    n_units: int  # Files or trials.


@contextmanager
def download_wheels(packages: Sequence[str]) -> Generator[Wheels]:
    """Download the packages and their dependencies with pip's own configuration, and count their files."""
    pip = (sys.executable, "-m", "pip", "download", "-q", "--only-binary=:all:", *packages, "--dest")
    with prepared("-".join(["wheels", *packages]), partial(time_command, *pip)) as folder:
        n_files = 0
        for path in folder.glob("*.whl"):
            with zipfile.ZipFile(path) as wheel:
                n_files += sum(not member.is_dir() for member in wheel.infolist())
        report_progress(f"the wheels contain {n_files:,} files")
        yield Wheels(folder, packages, n_files)


def prepare_jobs(directory: Path, wheels: Wheels, names: Sequence[str]) -> Generator[Job]:
    """Prepare and yield each named job. The caller must run a job before it takes the next.

    uv's cache is in `directory` too, so that uv installs with hard links.
    """
    unset = [f"--unset={name}" for name in os.environ if name.startswith("UV_")]
    uv = ("env", *unset, sys.executable, "-m", "uv", "--quiet", "--offline", "--no-config")
    uv += ("--cache-dir", str(directory / "cache"))

    def prepare_installation(name: str) -> tuple[str | Path, ...]:
        time_command(*uv, "venv", "--no-project", "--python", sys.executable, directory / name)
        source = ("--no-index", "--find-links", wheels.folder)
        return (*uv, "pip", "install", "--python", directory / name, *source, *wheels.packages)

    if "install" in names:
        label = f"`uv pip install {' '.join(wheels.packages)}`, per file"
        yield Job(label, prepare_installation("first"), wheels.n_files)
    if "cached" in names:
        if "install" not in names:
            time_command(*prepare_installation("first"))
        yield Job("The same from a filled cache", prepare_installation("second"), wheels.n_files)
    if "optuna" in names:
        (directory / "study").mkdir()
        command = (sys.executable, "-c", STUDY, directory / "study" / "journal.log")
        yield Job("Optuna's journal, per trial", command, N_TRIALS)


def run_job(job: Job) -> None:
    """Run a job, and wait for the work that the mount and the servers defer."""
    report_progress(job.label)
    time_command(*job.command)
    time.sleep(SETTLE_SECONDS)


def count_requests(mount: MeteredMount, wheels: Wheels, names: Sequence[str]) -> dict[str, Counter[str]]:
    """Return each job's requests to the owner by type, divided by its files or trials."""
    counts = {}
    for job in prepare_jobs(mount.directory, wheels, names):
        time.sleep(SETTLE_SECONDS)
        before = mount.fetch_usage().requests
        run_job(job)
        requests = mount.fetch_usage().requests - before
        del requests["Watch"]  # Their number follows the elapsed time.
        report_progress(", ".join(f"{count:,} {kind}" for kind, count in requests.most_common()))
        counts[job.label] = Counter({kind: count / job.n_units for kind, count in requests.items()})
    return counts


def measure_counts(wheels: Wheels, names: Sequence[str], commit: str | None) -> str:
    with create_tree(commit) as (_, _, mount, _), mount() as worker:
        counts = count_requests(worker, wheels, names)
    rows = []
    for label, requests in counts.items():
        sums = (sum(requests[kind] for kind in kinds) for kinds in (LOOKUPS, COMMITS, requests))
        rows.append([label, *(f"{count:.2f}" for count in sums)])
    return table(["Job", "Lookups at the owner", "Commits", "All requests"], rows)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.environments", description=__doc__)
    parser.add_argument("--counts", action="store_true", help="only count requests")
    parser.add_argument("--only", action="append", choices=JOBS, help="run only this job")
    parser.add_argument("--packages", nargs="+", default=PACKAGES, help="install these instead")
    parser.add_argument("--mounts-of", type=resolve_commit, metavar="COMMIT", help="run this commit's mounts")
    args = parser.parse_args()
    with interrupt_on_termination(), download_wheels(args.packages) as wheels:
        print(measure_counts(wheels, args.only or JOBS, args.mounts_of))


if __name__ == "__main__":
    main()
