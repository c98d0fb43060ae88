"""One side of `release_rates.py`: a cluster and a remote client, from whichever release is on the path.

The argument lists the workloads as JSON. The worker prints an empty line when it is ready. Each line of input
is the index of a workload and a number of seconds, and the response is the rate.
"""

import importlib
import importlib.util
import json
import sys
from functools import partial

import trio

from blockstore.daemon.local_cluster import LocalCluster
from blockstore_cli.bench.clusters import start_cluster
from blockstore_cli.bench.command import BenchScenario
from blockstore_cli.files.transfers import run
from blockstore_cli.temporary import temporary_folder

if importlib.util.find_spec("blockstore.sync") is None:  # Release 0.3.0 has this package elsewhere.
    sys.modules["blockstore.sync.object_transfer"] = importlib.import_module(
        "blockstore.api.sync.object_transfer"
    )

from benchmarks import remote_rates


async def serve(cluster: LocalCluster, workloads: list[BenchScenario]) -> None:
    pids = [node.pid for node in cluster.nodes]
    async with remote_rates.prepare_workloads(cluster, workloads) as measure_rate:
        await remote_rates.wait_for_background_work(pids)
        print(flush=True)
        while line := await trio.to_thread.run_sync(sys.stdin.readline, abandon_on_cancel=True):
            index, seconds = line.split()
            rate = await measure_rate(workload := workloads[int(index)], float(seconds))
            if workload.is_write:  # Background work must not slow the other side down.
                await remote_rates.wait_for_background_work(pids)
            print(rate, flush=True)


def main(workloads: list[BenchScenario]) -> None:
    with (
        temporary_folder("blockstore-") as folder,
        start_cluster(folder / "cluster", remote_rates.N_NODES, "tls") as cluster,
    ):
        run(partial(serve, cluster, workloads))


if __name__ == "__main__":
    main([BenchScenario(*fields) for fields in json.loads(sys.argv[1])])
