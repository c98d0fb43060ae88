"""Start-up time and private memory of a training process and its workers, for large datasets.

Each measurement runs in a new process. This module imports blockstore only inside functions, so that the
baseline, a `DataLoader` over a range of numbers, does not include it. `OBJECTS` sets the larger size.
"""

from __future__ import annotations

import json
import multiprocessing
import os
import subprocess
import sys
import time
from itertools import islice
from pathlib import Path
from typing import Any

from torch.utils.data import DataLoader

from benchmarks.markdown import section, table
from benchmarks.prepared_data import prepared, private_mb, report_progress, wait_until_idle

N_LARGE = int(os.environ.get("OBJECTS", "2000000"))
SIZES = {"small": N_LARGE // 10, "large": N_LARGE}
OBJECTS_PER_BATCH = 1_000
OBJECTS_PER_CLASS = 1_300
N_BATCHES = 500
"""Enough batches of 64 samples to fill the block caches of both workers."""


def train(folder: Path, snapshot: str, start_method: str) -> list[float]:
    """Return the seconds until the first batch, and the private MB of this process and its largest worker.

    Without a snapshot name, measure the baseline.
    """
    start = time.perf_counter()
    dataset: Any = range(N_LARGE)
    if snapshot:
        import blockstore

        bucket = blockstore.open(folder / "store").bucket("train")
        dataset = bucket.at(snapshot).cached(folder / "maps").dataset(seed=7)
    loader = DataLoader(dataset, 64, num_workers=2, collate_fn=len, multiprocessing_context=start_method)
    batches = iter(loader)
    next(batches)
    seconds = time.perf_counter() - start
    # The workers exit at the end of the epoch, so stop before it.
    sum(islice(batches, min(N_BATCHES, SIZES["small"] // 128)))
    workers = [private_mb(child.pid) for child in multiprocessing.active_children() if child.pid]
    return [seconds, private_mb(os.getpid()), max(workers)]


def run_training(folder: Path, snapshot: str, start_method: str) -> list[float]:
    command = [sys.executable, "-m", "benchmarks.dataset_scale", str(folder), snapshot, start_method]
    figures: list[float] = json.loads(subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout)
    report_progress(f"{start_method}, {snapshot or 'PyTorch alone'}: first batch after {figures[0]:.2f} s")
    return figures


def write_store(folder: Path) -> None:
    import blockstore

    with blockstore.open(folder / "store") as store:
        fill(store.create_bucket("train"), folder)


def fill(bucket: Any, folder: Path) -> None:
    """Write tiny objects, and take and index a snapshot at each size."""
    n_written = 0
    for name, size in SIZES.items():
        for first in range(n_written, size, OBJECTS_PER_BATCH):
            if first % 100_000 == 0:
                report_progress(f"{first:,} of {N_LARGE:,} objects written")
            with bucket.batch() as batch:
                for number in range(first, min(size, first + OBJECTS_PER_BATCH)):
                    batch.put(f"train/n{number // OBJECTS_PER_CLASS:08}/{number:08}.JPEG", b"%08d" % number)
        n_written = size
        bucket.snapshot(name).cached(folder / "maps")


def measure() -> str:
    import blockstore

    rows = []
    with prepared(f"dataset-{N_LARGE}", write_store) as folder, blockstore.open(folder / "store") as store:
        for name in SIZES:  # Open the bucket, and load the indexes into the page cache.
            store.bucket("train").at(name).cached(folder / "maps")
        wait_until_idle([os.getpid()])
        for method in ("fork", "spawn"):
            base_seconds, base_rank, base_worker = run_training(folder, "", method)
            rows.append(
                [method, "PyTorch alone", f"{base_seconds:.1f}", f"{base_rank:.0f}", f"{base_worker:.0f}"]
            )
            for name, size in SIZES.items():
                seconds, rank, worker = run_training(folder, name, method)
                added = [f"{rank - base_rank:+.0f}", f"{worker - base_worker:+.0f}"]
                rows.append([method, f"{size:,} objects", f"{seconds:.1f}", *added])
    return section(
        "Large datasets",
        f"""A training process with two `DataLoader` workers reads tiny objects from an embedded store
        that another process serves. The snapshot's index is cached in a directory. The time runs from
        importing blockstore to the first batch, and includes starting the workers, which import PyTorch
        if they are spawned. PyTorch alone is the same loader over a range of numbers. Private memory is
        measured after {N_BATCHES} batches, and is shown as the increase over PyTorch alone. It excludes
        the mapped index, which all processes share. Each figure comes from one run.""",
        table(["Workers", "Dataset", "First batch (s)", "Rank (MB)", "Worker (MB)"], rows),
    )


if __name__ == "__main__":
    print(json.dumps(train(Path(sys.argv[1]), *sys.argv[2:])))
