"""The duration of the CSI controller's calls with many claims."""

from __future__ import annotations

import argparse
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import blockstore
from benchmarks.markdown import section, spread, table
from blockstore.daemon.local_cluster import LocalCluster
from blockstore.gateway.csi.controller import serve_controller
from blockstore_cli.bench.idle import read_rss_bytes
from blockstore_cli.dev import wait_until_settled
from tests.support.csi_client import CsiClient
from tests.support.csi_controller import Sidecars

N_CALLERS = 8
N_SAMPLES = 50
"""The number of claims that get a snapshot and a clone."""


def time_calls(title: str, call: Callable[[int], object], n_calls: int) -> list[str]:
    """Make the numbered calls concurrently, and return their row of the table."""

    def milliseconds(number: int) -> float:
        began = time.perf_counter()
        call(number)
        return (time.perf_counter() - began) * 1e3

    began = time.perf_counter()
    with ThreadPoolExecutor(N_CALLERS) as threads:
        durations = list(threads.map(milliseconds, range(n_calls)))
    return [title, f"{n_calls:,}", f"{time.perf_counter() - began:.1f}", spread(durations, ",.0f")]


def measure(arguments: Sequence[str] = ()) -> str:
    """Create, list and delete claims on a local cluster, and return a section of Markdown."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--claims", type=int, default=1_000, help="the number of claims")
    n_claims = parser.parse_args(arguments).claims
    n_samples = min(N_SAMPLES, n_claims)
    volumes, snapshots, clones = dict[int, str](), dict[int, str](), dict[int, str]()
    with tempfile.TemporaryDirectory() as folder, LocalCluster.create(Path(folder, "cluster"), 3) as cluster:
        wait_until_settled(cluster)
        with (
            blockstore.connect(cluster.location, credentials=cluster.credentials) as store,
            serve_controller(store, Path(folder, "csi.sock")),
            CsiClient(Path(folder, "csi.sock")) as client,
        ):
            sidecars = Sidecars(client)

            def create(number: int) -> None:
                volumes[number] = sidecars.create(f"pvc-{number}", 1 << 30).volume_id

            def take_snapshot(number: int) -> None:
                snapshots[number] = sidecars.snapshot(f"snapshot-{number}", volumes[number]).snapshot_id

            def restore(number: int) -> None:
                clones[number] = sidecars.create(
                    f"clone-{number}", 1 << 30, snapshot=snapshots[number]
                ).volume_id

            rows = [time_calls("CreateVolume", create, n_claims)]
            memory_mib = max(read_rss_bytes(node.pid) for node in cluster.nodes) >> 20
            rows += [
                time_calls("ListVolumes", lambda _: sidecars.volume_ids(), 1),
                time_calls("CreateSnapshot", take_snapshot, n_samples),
                time_calls("CreateVolume from a snapshot", restore, n_samples),
                time_calls(
                    "DeleteSnapshot", lambda number: sidecars.delete_snapshot(snapshots[number]), n_samples
                ),
                time_calls("DeleteVolume", lambda number: sidecars.delete(volumes[number]), n_claims),
            ]
    return section(
        "Kubernetes claims",
        f"""The CSI controller creates {n_claims:,} empty claims on three nodes, for {N_CALLERS} concurrent
        callers on its socket. The largest node then used {memory_mib:,} MiB of memory.""",
        table(["Call", "Calls", "Seconds in total", "Median call in ms (range)"], rows),
    )


if __name__ == "__main__":
    print(measure(sys.argv[1:]))
