"""One side of `versioning.py`. It reads workloads from standard input, and also runs on release 0.3.0."""

from __future__ import annotations

import sys
import time
from contextlib import ExitStack
from itertools import cycle, islice
from pathlib import Path

import blockstore
from blockstore.daemon.local_cluster import LocalCluster

VALUE, BATCH_NAMES, ROUND_SECONDS = bytes(4_096), 100, 0.1


def read_cpu_seconds(pids: list[int]) -> float:
    """Return the CPU time of this process and of the others, from the kernel's clock of each."""
    return time.process_time() + sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)


def fill(bucket: blockstore.Bucket, names: list[str], n_times: int) -> None:
    for start in [*range(0, len(names), BATCH_NAMES)] * n_times:
        with bucket.batch() as batch:
            for name in names[start : start + BATCH_NAMES]:
                batch.put(name, VALUE)


def run_once(bucket: blockstore.Bucket, verb: str, names: list[str]) -> int:
    """Return the number of operations."""
    if verb == "list":
        return sum(1 for _ in bucket.list())
    for name in names:
        if verb == "get":
            bucket.get(name)
        else:
            bucket.put(name, VALUE)
    return len(names)


def main(folder: str, route: str, kind: str, n_names: str, n_versions: str) -> None:
    with ExitStack() as stack:
        pids: list[int] = []
        if route == "embedded":
            store = stack.enter_context(blockstore.open(Path(folder, "store")))
        else:
            cluster = stack.enter_context(LocalCluster.create(Path(folder, "cluster"), 1))
            store = stack.enter_context(blockstore.connect(cluster.location, credentials=cluster.credentials))
            pids = [node.pid for node in cluster.nodes if node.pid]
        bucket = store.create_bucket("data")
        if kind == "versioned":
            bucket.set_versioning()
        names = [f"train/{number:07}" for number in range(int(n_names))]
        fill(bucket, names, 10 if int(n_versions) else 3)
        fill(bucket, ["deep"], int(n_versions))
        every, chosen = cycle(names), {"get-deep": "deep", "put-deep": "deep", "get-shallow": names[0]}
        for workload in map(str.strip, sys.stdin):
            selected = cycle([chosen[workload]]) if workload in chosen else every
            began, n_operations = read_cpu_seconds(pids), 0
            while (seconds := read_cpu_seconds(pids) - began) < ROUND_SECONDS:
                n_operations += run_once(
                    bucket, workload.partition("-")[0], list(islice(selected, BATCH_NAMES))
                )
            print(seconds / n_operations, flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
