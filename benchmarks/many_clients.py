"""Many clients of TLS daemons: a node's memory for idle ones, and a job whose workers start together.

Clients use default settings. They connect over TCP and read through the node, as on another machine.
"""

from __future__ import annotations

import argparse
import gc
import multiprocessing
import os
import re
import tempfile
import time
import urllib.request
from collections import Counter
from collections.abc import Generator, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from unittest import mock

import blockstore
from blockstore.config import QUIET_SECONDS
from blockstore.daemon.local_cluster import LocalCluster
from blockstore.ids import MiB
from blockstore.runtime.machine.service import raise_descriptor_limit
from blockstore_cli.dev import wait_until_settled

VALUE = bytes(range(256)) * (MiB // 256)
REFRESH_SECONDS = 30.0
"""Each client makes a request this often, so that the node holds all of them at the end."""


@contextmanager
def open_cluster(n_nodes: int) -> Generator[LocalCluster]:
    """Yield a cluster with one large object, which this process's clients treat as remote."""
    raise_descriptor_limit()
    with (
        tempfile.TemporaryDirectory() as folder,
        LocalCluster.create(Path(folder, "cluster"), n_nodes) as cluster,
        mock.patch("blockstore.api.bridge.host_id", return_value="elsewhere"),
    ):
        wait_until_settled(cluster)
        with connect(cluster) as store:
            bucket = store.create_bucket("data")
            bucket.put("small", b"small")
            bucket.put("large", VALUE)
            assert bucket.get("large") == VALUE
        yield cluster


def connect(cluster: LocalCluster) -> blockstore.Store:
    return blockstore.connect(cluster.location, credentials=cluster.credentials)


def read_memory_mib(pid: int, field: str = "VmRSS") -> int:
    return int(re.findall(rf"{field}:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[0]) // 1024


def fetch_client_connections(store: blockstore.Store) -> int:
    with urllib.request.urlopen(f"http://{store.vitals()[0].told.metrics}/metrics", timeout=30) as response:
        return int(re.findall(rb"\nblockstore_client_connections\b\S* (\d+)", response.read())[0])


def measure_idle(cluster: LocalCluster, n_clients: int) -> Iterator[tuple[str, int, int, int]]:
    """Yield each object that all clients read, with the connections, added MiB and their peak afterwards."""
    pid = cluster.nodes[0].pid
    before, refreshed_at = read_memory_mib(pid), time.monotonic()
    buckets: list[blockstore.Bucket] = []
    with ExitStack() as stack:
        for name, value in (("small", b"small"), ("large", VALUE)):
            for number in range(n_clients):
                if number == len(buckets):
                    store = stack.enter_context(connect(cluster))
                    buckets.append(store.bucket("data"))
                assert buckets[number].get(name) == value
                if time.monotonic() - refreshed_at > REFRESH_SECONDS:
                    refreshed_at = time.monotonic()
                    for bucket in buckets:
                        bucket.get("small")
            time.sleep(3 * QUIET_SECONDS)
            added, peak = read_memory_mib(pid) - before, read_memory_mib(pid, "VmHWM") - before
            yield name, fetch_client_connections(store), added, peak


def measure_start(cluster: LocalCluster, n_clients: int) -> tuple[Counter[str], float]:
    """Let processes connect, read and write concurrently. Return their outcomes and the total seconds."""
    context = multiprocessing.get_context("fork")
    outcomes: multiprocessing.Queue[str] = context.Queue()
    start_read, start_write = os.pipe()

    def work(number: int) -> None:
        os.read(start_read, 1)
        try:
            bucket = connect(cluster).bucket("data")
            bucket.put(f"worker/{number}", b"started")
            outcomes.put("ok" if bucket.get("large") == VALUE else "wrong data")
        except Exception as error:
            outcomes.put(repr(error))
        os.read(end_read, 1)

    end_read, end_write = os.pipe()
    workers = [context.Process(target=work, args=(number,), daemon=True) for number in range(n_clients)]
    gc.freeze()  # A collection in a worker would copy the whole heap.
    try:
        for worker in workers:
            worker.start()
        began = time.monotonic()
        os.write(start_write, bytes(n_clients))
        return Counter(outcomes.get(timeout=300) for _ in workers), time.monotonic() - began
    finally:
        gc.unfreeze()
        os.write(end_write, bytes(n_clients))
        for worker in workers:
            worker.join()
        for fd in (start_read, start_write, end_read, end_write):
            os.close(fd)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--idle", type=int, default=4_000, help="idle clients of one node")
    parser.add_argument("--together", type=int, default=512, help="processes that start together")
    parser.add_argument("--nodes", type=int, default=3, help="nodes for those processes")
    args = parser.parse_args()
    if args.together:
        with open_cluster(args.nodes) as cluster:
            outcomes, seconds = measure_start(cluster, args.together)
        print(f"{args.together} clients started together, in {seconds:.1f} s: {dict(outcomes)}")
    if args.idle:
        with open_cluster(1) as cluster:
            for name, n_connections, added, peak in measure_idle(cluster, args.idle):
                print(f"Idle after a {name} read: {n_connections} connections, +{added} MiB (peak +{peak})")


if __name__ == "__main__":
    main()
