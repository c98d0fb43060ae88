"""Three ranks on three mounts rotate checkpoints, and the API verifies each one.

Run `python -m benchmarks.renames.rotation` as root. It exits with 1 after any damage or failed call.
"""

from __future__ import annotations

import argparse
import multiprocessing
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Executor, ProcessPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import blockstore
from benchmarks.markdown import section, spread, table
from benchmarks.renames.mounts import mount_tree, resolve_commit, start_cluster

RANKS = range(3)
SHARD_RECORDS = 4_096
RankStep = Callable[[Path, int, int], None]
"""Runs in a rank's process, and takes its mount, its rank and the number of the round."""


def build_shard(rank: int, number: int) -> bytes:
    return f"rank {rank} round {number}\n".encode() * SHARD_RECORDS


def write_temporary(root: Path, rank: int, number: int) -> None:
    (root / f"tmp-{number}").mkdir(exist_ok=True)
    (root / f"tmp-{number}/rank{rank}.pt").write_bytes(build_shard(rank, number))


def publish_temporary(root: Path, rank: int, number: int) -> None:
    (root / f"tmp-{number}").rename(root / f"step-{number}")


def remove_temporary(root: Path, rank: int, number: int) -> None:
    if (root / f"tmp-{number}").exists():
        shutil.rmtree(root / f"tmp-{number}")


def rotate_last(root: Path, rank: int, number: int) -> None:
    if number > 1:
        shutil.rmtree(root / "previous")
    if number:
        (root / "last").rename(root / "previous")
    (root / "last").mkdir()


def write_last(root: Path, rank: int, number: int) -> None:
    (root / f"last/rank{rank}.pt").write_bytes(build_shard(rank, number))


class RotatingJob:
    """One process for each rank. The ranks take turns at renaming."""

    def __init__(
        self, tree: blockstore.FileTree, roots: Sequence[Path], processes: Sequence[Executor]
    ) -> None:
        self._tree, self._roots, self._processes = tree, roots, processes
        self.n_failed_calls = 0

    def _run(self, step: RankStep, ranks: Iterable[int], number: int) -> None:
        """Run a step on some ranks concurrently, followed by a barrier."""
        for future in [self._processes[rank].submit(step, self._roots[rank], rank, number) for rank in ranks]:
            try:
                future.result()
            except OSError as error:
                self.n_failed_calls += 1
                print(f"Round {number}: {error}", file=sys.stderr)

    def _is_intact(self, directory: str, number: int) -> bool:
        try:
            return all(
                self._tree.read(f"{directory}/rank{rank}.pt") == build_shard(rank, number) for rank in RANKS
            )
        except FileNotFoundError:
            return False

    def publish(self, number: int) -> bool:
        """Run a round with a temporary directory, and return True if the checkpoint is intact."""
        leader = number % len(RANKS)
        self._run(write_temporary, RANKS, number)
        self._run(publish_temporary, [leader], number)
        self._run(remove_temporary, set(RANKS) - {leader}, number)
        return self._is_intact(f"step-{number}", number)

    def rotate(self, number: int) -> bool:
        """Run a round that reuses the name `last`, and return True if both checkpoints are intact."""
        self._run(rotate_last, [number % len(RANKS)], number)
        self._run(write_last, RANKS, number)
        return self._is_intact("last", number) and (not number or self._is_intact("previous", number - 1))


PATTERNS = {
    "Rename `tmp-N`, then remove it if it exists": RotatingJob.publish,
    "`mv last previous; mkdir last`, then write": RotatingJob.rotate,
}


def measure(commit: str | None, n_rounds: int, n_busy_loops: int) -> tuple[str, bool]:
    """Return the report, and whether all rounds succeeded."""
    rows, has_passed = [], True
    with start_cluster() as (cluster, store), ExitStack() as stack:
        tree, context = store.create_file_tree("checkpoints"), multiprocessing.get_context("spawn")
        roots = [stack.enter_context(mount_tree(cluster, tree.name, commit)).directory for _ in RANKS]
        processes = [stack.enter_context(ProcessPoolExecutor(1, context)) for _ in RANKS]
        for _ in range(n_busy_loops):  # they also end if this process is killed
            loop = stack.enter_context(subprocess.Popen(["sh", "-c", "while kill -0 $PPID; do :; done"]))
            stack.callback(loop.kill)
        for label, run_round in PATTERNS.items():
            job, n_damaged, durations = RotatingJob(tree, roots, processes), 0, []
            for number in range(n_rounds):
                began = time.perf_counter()
                n_damaged += not run_round(job, number)
                durations.append(time.perf_counter() - began)
            has_passed &= not (n_damaged or job.n_failed_calls)
            rows.append([label, f"{n_damaged} of {n_rounds}", str(job.n_failed_calls), spread(durations)])
    report = section(
        "Checkpoint rotation",
        f"{len(RANKS)} ranks use mounts of {commit or 'the checkout'} beside {n_busy_loops} busy loops.",
        table(["Pattern", "Rounds with damage", "Failed calls", "Seconds per round"], rows),
    )
    return report, has_passed


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.renames.rotation", description=__doc__)
    parser.add_argument("--rounds", type=int, default=500, help="of each pattern")
    parser.add_argument("--busy-loops", type=int, default=2)
    parser.add_argument("--mounts-from", metavar="COMMIT", help="run the mounts of another commit")
    args = parser.parse_args()
    if args.rounds < 1:
        parser.error("The check needs at least one round.")
    commit = resolve_commit(args.mounts_from) if args.mounts_from else None
    report, has_passed = measure(commit, args.rounds, args.busy_loops)
    print(report)
    sys.exit(0 if has_passed else 1)


if __name__ == "__main__":
    main()
