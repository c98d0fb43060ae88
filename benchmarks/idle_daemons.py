"""Compare the CPU time of three idle daemons with another commit, in alternating runs. It needs root."""

from __future__ import annotations

import argparse
import statistics
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

import blockstore
from benchmarks.cost.limits import LAST_RELEASE
from benchmarks.flow.testbed import NODE_HOSTS, running_cluster
from blockstore_cli.bench.idle import read_cpu_seconds
from chaos import network
from tests.support.processes.release import CURRENT_SOURCE, released

SETTLE_SECONDS, MEASURE_SECONDS = 6.0, 12.0


def measure_cores(source: Sequence[str]) -> float:
    """Return the share of a core that the average daemon uses."""
    with (
        tempfile.TemporaryDirectory() as name,
        network.NamespaceNetwork(len(NODE_HOSTS)) as hosts,
        running_cluster(Path(name), hosts, [source] * len(NODE_HOSTS), models_disks=False) as cluster,
    ):
        with blockstore.connect(cluster.location, credentials=cluster.credentials) as store:
            store.create_bucket("idle").put("key", b"value")
        readings: list[float] = []
        for seconds in (SETTLE_SECONDS, MEASURE_SECONDS):
            time.sleep(seconds)
            readings.append(statistics.mean(read_cpu_seconds(node.pid) for node in cluster.nodes))
        return (readings[1] - readings[0]) / MEASURE_SECONDS


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.idle_daemons", description=__doc__)
    parser.add_argument("commit", nargs="?", default=LAST_RELEASE, help="default: the last release")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    if not network.is_inside():
        if reason := network.why_unsupported():
            parser.error(f"The benchmark {reason}.")
        network.enter(sys.argv[1:], "benchmarks.idle_daemons")
    ratios: list[float] = []
    for _ in range(options.rounds):
        old, new = map(measure_cores, (released(options.commit), CURRENT_SOURCE))
        print(f"{options.commit}: {old:.2%} of a core, checkout: {new:.2%}", flush=True)
        ratios.append(new / old)
    print(f"Median ratio: {statistics.median(ratios):.2f}")


if __name__ == "__main__":
    main()
