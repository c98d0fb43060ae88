"""`python -m benchmarks.cat_ratio [ROUNDS]`: what `fs.cat` takes of 10,000 objects of 10 KB, by what
`read_many` takes, in turns."""

from __future__ import annotations

import os
import statistics
import sys
import tempfile
import time
from collections.abc import Callable

import fsspec

import blockstore

N_OBJECTS, N_BYTES = 10_000, 10_000


def seconds(work: Callable[[], object]) -> float:
    start = time.perf_counter()
    work()
    return time.perf_counter() - start


def main(n_rounds: int = 15) -> None:
    names = [f"{n:05}" for n in range(N_OBJECTS)]
    with tempfile.TemporaryDirectory() as folder, blockstore.open(f"{folder}/store") as store:
        bucket = store.create_bucket("train")
        for start in range(0, N_OBJECTS, 70):
            with bucket.batch() as batch:
                for name in names[start : start + 70]:
                    batch.put(name, os.urandom(N_BYTES))
        fs = fsspec.filesystem("blockstore", store=f"{folder}/store")
        paths = [f"train/{name}" for name in names]
        fs.cat(paths)
        through = fs._store().bucket("train")  # the same way to the node
        turns = [
            (seconds(lambda: through.read_many(names)), seconds(lambda: fs.cat(paths)))
            for _ in range(n_rounds)
        ]
        fs.clear_instance_cache()
    direct, cat = (statistics.median(taken) for taken in zip(*turns, strict=True))
    ratios = sorted(cat / direct for direct, cat in turns)
    print(f"read_many {direct:.3f} s, fs.cat {cat:.3f} s, {statistics.median(ratios):.2f} times as long "
          f"({ratios[0]:.2f} to {ratios[-1]:.2f})")  # fmt: skip


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
