"""Compare forwarded puts with direct ones, in alternating runs on one cluster. It needs root.

Without a link limit, it measures CPU time and latency. With 100 Mbit/s per host, it measures large puts, and
the small puts of another client beside them.
"""

from __future__ import annotations

import argparse
import os
import statistics
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import blockstore
from benchmarks.flow.testbed import CLIENT_HOSTS, NODE_HOSTS, running_cluster
from blockstore.daemon.local_cluster import LocalCluster
from blockstore.ids import KiB, MiB
from blockstore_cli.bench.idle import read_cpu_seconds
from chaos import network
from tests.support.processes.release import CURRENT_SOURCE

N_PUTS, LINK_MBITS, QUEUE_MS = 30, 100, 20
BUCKET = "values"


def _time_put(bucket: blockstore.Bucket, value: bytes) -> float:
    began = time.monotonic()
    bucket.put(str(began), value)
    return time.monotonic() - began


def _measure_cost(cluster: LocalCluster, hosts: network.NamespaceNetwork) -> dict[str, float]:
    def read_cpu() -> tuple[float, float]:
        return time.process_time(), sum(read_cpu_seconds(node.pid) for node in cluster.nodes)

    value = os.urandom(4 * MiB)
    with (
        hosts.entered(CLIENT_HOSTS[0]),
        blockstore.connect(cluster.location, credentials=cluster.credentials) as store,
    ):
        bucket = store.bucket(BUCKET)
        _time_put(bucket, value)
        before = read_cpu()
        seconds = [_time_put(bucket, value) for _ in range(N_PUTS)]
        client, nodes = ((end - start) / N_PUTS for start, end in zip(before, read_cpu(), strict=True))
    return {
        "client CPU ms per 4 MiB put": 1e3 * client,
        "total CPU ms per 4 MiB put": 1e3 * (client + nodes),
        "median ms of a 4 MiB put": 1e3 * statistics.median(seconds),
    }


def _measure_shared_links(cluster: LocalCluster, hosts: network.NamespaceNetwork) -> dict[str, float]:
    value = os.urandom(32 * MiB)

    def put_large_value() -> float:
        with (
            hosts.entered(CLIENT_HOSTS[0]),
            blockstore.connect(cluster.location, credentials=cluster.credentials) as store,
        ):
            return _time_put(store.bucket(BUCKET), value)

    with ExitStack() as stack:
        for host in NODE_HOSTS + CLIENT_HOSTS[:2]:
            stack.enter_context(hosts.limited(host, LINK_MBITS, QUEUE_MS))
        stack.enter_context(hosts.entered(CLIENT_HOSTS[1]))
        store = stack.enter_context(blockstore.connect(cluster.location, credentials=cluster.credentials))
        bucket = store.bucket(BUCKET)
        seconds = [_time_put(bucket, value[: 4 * KiB])]
        large = stack.enter_context(ThreadPoolExecutor(1)).submit(put_large_value)
        while not large.done():
            seconds.append(_time_put(bucket, value[: 4 * KiB]))
            time.sleep(0.05)
    return {
        "% of the link for a 32 MiB put": 100 * len(value) * 8 / large.result() / (LINK_MBITS * 1e6),
        "median ms of a 4 KiB put beside it": 1e3 * statistics.median(seconds),
        "longest ms of a 4 KiB put beside it": 1e3 * max(seconds),
    }


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.forwarding", description=__doc__)
    parser.add_argument("--rounds", type=int, default=5, help="default: %(default)s")
    parser.add_argument("--tcp", choices=("cubic", "bbr"), default="cubic", help="default: %(default)s")
    options = parser.parse_args()
    if not network.is_inside():
        if reason := network.why_unsupported():
            parser.error(f"The benchmark {reason}.")
        network.enter(sys.argv[1:], "benchmarks.forwarding")
    os.environ["BLOCKSTORE_REMOTE"] = "1"
    results: dict[str, tuple[list[float], list[float]]] = {}
    with tempfile.TemporaryDirectory() as name, network.NamespaceNetwork(CLIENT_HOSTS[1]) as hosts:
        for host in NODE_HOSTS + CLIENT_HOSTS[:2]:
            hosts.set_congestion_control(host, options.tcp)
        with running_cluster(
            Path(name), hosts, [CURRENT_SOURCE] * len(NODE_HOSTS), models_disks=False
        ) as cluster:
            with blockstore.connect(cluster.location, credentials=cluster.credentials) as store:
                store.create_bucket(BUCKET)
            for measure in (_measure_cost, _measure_shared_links):
                for side in (0, 1) * options.rounds:
                    os.environ["BLOCKSTORE_FORWARD"] = str(side)
                    for label, figure in measure(cluster, hosts).items():
                        results.setdefault(label, ([], []))[side].append(figure)
    for label, sides in results.items():
        direct, forwarded = (
            f"{statistics.median(side):.1f} ({min(side):.0f} to {max(side):.0f})" for side in sides
        )
        ratio = statistics.median(new / old for old, new in zip(*sides, strict=True))
        print(f"{label}: direct {direct}, forwarded {forwarded}, ratio {ratio:.2f}")


if __name__ == "__main__":
    main()
