"""Whole directories: the recursive commands beside rsync, restic and `rm`, on files from `/usr`."""

from __future__ import annotations

import argparse
import os
import random
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from pathlib import Path

import blockstore
from benchmarks.comparison import run_rounds
from benchmarks.environments import read_total_cpu_seconds
from benchmarks.markdown import section, spread, table
from benchmarks.prepared_data import report_progress
from blockstore.daemon.local_cluster import LocalCluster
from blockstore_cli.signals import interrupt_on_termination
from blockstore_cli.temporary import temporary_folder

N_FILES, N_ROUNDS = 20_000, 3
FILE_BYTES_MAX = 100_000
"""Larger files would measure throughput, which other benchmarks do."""

Command = Sequence[str | Path]
CpuSeconds = dict[str, float]


def find_files() -> Iterator[Path]:
    """Yield the readable small files below `/usr/share`, `/usr/include` and `/usr/lib`, in a fixed order."""
    for top in ("share", "include", "lib"):
        for folder, folders, names in Path("/usr", top).walk():
            folders.sort()
            for path in sorted(folder / name for name in names):
                is_regular = path.is_file(follow_symlinks=False) and os.access(path, os.R_OK)
                if is_regular and path.stat().st_size <= FILE_BYTES_MAX:
                    yield path


def create_source(source: Path, n_files: int) -> list[Path]:
    """Copy the files to `source`, and return their relative paths."""
    names = [path.relative_to("/usr") for path in islice(find_files(), n_files)]
    for name in names:
        (source / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy2("/usr" / name, source / name)
    return names


def meter(pids: Sequence[int], environment: dict[str, str], results: CpuSeconds) -> Callable[..., None]:
    """Return a function that runs a command, and records the CPU time of it and of `pids` under a label."""

    def run(label: str, *command: str | Path) -> None:
        before = read_total_cpu_seconds(pids)
        subprocess.run(command, env=os.environ | environment, check=True, stdout=subprocess.DEVNULL)
        if label:
            results[label] = read_total_cpu_seconds(pids) - before
            report_progress(f"{label}: {results[label]:.2f} s")

    return run


def measure_blockstore(source: Path, shuffled_folders: Sequence[Path]) -> CpuSeconds:
    results: CpuSeconds = {}
    with (
        temporary_folder("directories-") as work,
        LocalCluster.create(work / "cluster", 1) as cluster,
        blockstore.connect(cluster.location, credentials=cluster.credentials) as store,
    ):
        tree = store.create_file_tree("home")
        store.create_bucket("objects")
        environment = {
            "BLOCKSTORE": cluster.location, "BLOCKSTORE_CREDENTIALS": str(cluster.credentials),
            "XDG_CACHE_HOME": str(work / "cache"), "BLOCKSTORE_BACKUP_PASSPHRASE": "only for this benchmark",
        }  # fmt: skip
        run = meter([node.pid for node in cluster.nodes if node.pid], environment, results)
        command = (sys.executable, "-m", "blockstore_cli.main")
        copy = (*command, "fs", "cp")
        for folder in shuffled_folders:
            tree.mkdir(f"/a/{folder}", parents=True, exist_ok=True)
        run("`fs cp` into a tree", *copy, f"{source}/.", "home:/a")
        run("The same, unchanged", *copy, f"{source}/.", "home:/a")
        run("`cp -r` into a bucket", *command, "cp", "-r", source, "objects:a")
        run("`fs cp` out of a tree", *copy, "home:/a", work / "out")
        run("Out of a tree, unchanged", *copy, "--replace", "home:/a/.", work / "out")
        run("", *command, "backup", "init", work / "repository")
        run("", *command, "backup", "run", work / "repository", "home")
        restore = (*command, "backup", "restore", work / "repository")
        run("Restoring a tree to a directory", *restore, "home:/a", work / "back")
        run("`fs cp` inside a tree", *copy, "home:/a", "home:/b")
        run("`fs rm -r`", *command, "fs", "rm", "-r", "--yes", "home:/b")
        for name in ("out", "back"):
            run("", "diff", "-r", source, work / name)
    return results


def measure_peers(source: Path) -> CpuSeconds:
    results: CpuSeconds = {}
    with temporary_folder("directories-") as work:
        run = meter([], {"RESTIC_PASSWORD": "benchmark", "RESTIC_CACHE_DIR": str(work / "cache")}, results)
        restic = ("restic", "--quiet", "--repo", work / "repository")
        for label in ("rsync", "rsync, unchanged"):
            run(label, "rsync", "-a", f"{source}/", work / "copy")
        run("rm -r", "rm", "-r", work / "copy")
        run("", *restic, "init")
        run("", *restic, "backup", source)
        run("restic", *restic, "restore", "latest", "--target", work / "back")
    return results


def choose_peer(label: str) -> str:
    if label.startswith("Restoring"):
        return "restic"
    return "rsync, unchanged" if "unchanged" in label else "rm -r" if "rm -r" in label else "rsync"


def measure(n_files: int = N_FILES, n_rounds: int = N_ROUNDS, *, is_random_order: bool = False) -> str:
    with temporary_folder("directories-") as folder:
        source = folder / "source"
        names = create_source(source, n_files)
        n_bytes = sum((source / name).stat().st_size for name in names)
        folders = sorted({parent for name in names for parent in name.parents})
        shuffled = random.Random(1).sample(folders, len(folders)) if is_random_order else []
        sides = [lambda: measure_blockstore(source, shuffled), lambda: measure_peers(source)]
        own, peers = run_rounds(lambda side, _: side(), sides, n_rounds)
    rows = []
    for label in own[0]:
        peer = choose_peer(label)
        ours, theirs = [run[label] for run in own], [run[peer] for run in peers]
        ratios = [a / b for a, b in zip(ours, theirs, strict=True)]
        rows.append([label, spread(ours), peer.partition(",")[0], spread(theirs), spread(ratios, ".1f")])
    return section(
        "Whole directories",
        f"""CPU seconds of all processes for {len(names):,} files of up to {FILE_BYTES_MAX // 1000} KB from
        `/usr` ({n_bytes / 2**20:.0f} MiB in {len(folders):,} directories), with one node and TLS. The peers
        work on the local disk. The sides alternate for {n_rounds} rounds.
        Command: `python -m benchmarks.directories`.""",
        table(["Operation", "blockstore", "Peer", "Its time", "Ratio"], rows),
    )


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.directories", description=__doc__)
    parser.add_argument("--files", type=int, default=N_FILES)
    parser.add_argument("--rounds", type=int, default=N_ROUNDS)
    parser.add_argument("--random-order", action="store_true", help="first create the directories, shuffled")
    args = parser.parse_args()
    with interrupt_on_termination():
        print(measure(args.files, args.rounds, is_random_order=args.random_order))


if __name__ == "__main__":
    main()
