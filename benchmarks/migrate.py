"""The time and memory of moving an embedded store to a cluster, beside putting the same objects."""

from __future__ import annotations

import argparse
import multiprocessing
import os
import re
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import trio

import blockstore
import blockstore.aio
from benchmarks.markdown import section, spread, table
from benchmarks.mirror import Site
from blockstore.daemon.local_cluster import LocalCluster
from blockstore.ids import KiB, MiB

N_SMALL, SMALL_BYTES = 100_000, 4 * KiB
N_LARGE, LARGE_BYTES = 120, 16 * MiB
N_ROUNDS, IN_FLIGHT = 3, 16


async def put_objects(opening: blockstore.aio.Store, n_small: int, n_large: int) -> None:
    objects = enumerate([os.urandom(SMALL_BYTES)] * n_small + [os.urandom(LARGE_BYTES)] * n_large)
    async with opening as store:
        bucket = await store.create_bucket("data")

        async def put() -> None:
            for number, data in objects:
                await bucket.put(f"train/{number:07}", data, timeout=120)

        async with trio.open_nursery() as nursery:
            for _ in range(IN_FLIGHT):
                nursery.start_soon(put)


def run_puts(target: Site, n_small: int, n_large: int) -> tuple[float, ...]:
    began = time.monotonic()
    opening = blockstore.aio.connect(target.location, credentials=target.credentials)
    trio.run(put_objects, opening, n_small, n_large)
    return (time.monotonic() - began,)


def run_migration(target: Site, directory: Path) -> tuple[float, ...]:
    """Return the seconds for the copy and for finishing, and the peak memory of the process in MB."""
    began = time.monotonic()
    with blockstore.open(directory) as source, target.connect() as cluster:
        source.migrate(cluster)
        copied = time.monotonic()
        source.migrate(cluster, finish=True)
        finished = time.monotonic()
        source.detach("data")  # The next round moves the bucket again.
    [peak] = re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())
    return copied - began, finished - copied, int(peak) * KiB / 1e6


def run_on_new_cluster(work: Callable[..., tuple[float, ...]], *args: object) -> tuple[float, ...]:
    with (
        tempfile.TemporaryDirectory() as folder,
        LocalCluster.create(Path(folder, "cluster"), 3) as cluster,
        ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool,
    ):
        os.sync()
        return pool.submit(work, Site(cluster.location, cluster.credentials), *args).result()


def measure(n_small: int = N_SMALL, n_large: int = N_LARGE, n_rounds: int = N_ROUNDS) -> str:
    with tempfile.TemporaryDirectory() as folder:
        source = Path(folder, "source")
        trio.run(put_objects, blockstore.aio.open(source), n_small, n_large)
        rounds = [
            (*run_on_new_cluster(run_puts, n_small, n_large), *run_on_new_cluster(run_migration, source))
            for _ in range(n_rounds)
        ]
        with blockstore.open(source):
            *_, own_peak = run_on_new_cluster(run_migration, source)
    puts, copies, finishes, peaks = zip(*rounds, strict=True)
    rows = [
        [f"Putting the objects from memory, {IN_FLIGHT} at a time (s)", spread(puts, ".1f")],
        ["`migrate` (s)", spread(copies, ".1f")],
        ["Ratio", spread(copy / put for copy, put in zip(copies, puts, strict=True))],
        ["`migrate --finish` afterward, which compares both sides (s)", spread(finishes, ".1f")],
        ["Peak memory, including the embedded store (MB)", spread(peaks, ".0f")],
        ["Peak memory if another process serves the store (MB, one run)", f"{own_peak:.0f}"],
    ]
    method = f"""An embedded store with {n_small:,} objects of 4 KiB and {n_large} of 16 MiB moves to three
        nodes under `replicated(3)`. Moves and plain puts alternate for {n_rounds} rounds, each with a new
        cluster and client process."""
    return section("Migration", method, table(["Measurement", "Result"], rows))


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.migrate", description=__doc__)
    parser.add_argument("--small", type=int, default=N_SMALL, help="the number of small objects")
    parser.add_argument("--large", type=int, default=N_LARGE, help="the number of large objects")
    parser.add_argument("--rounds", type=int, default=N_ROUNDS)
    args = parser.parse_args()
    print(measure(args.small, args.large, args.rounds))


if __name__ == "__main__":
    main()
