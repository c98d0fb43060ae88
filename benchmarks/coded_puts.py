"""The bytes that concurrent puts of 128 KiB write under `ec(4,2)`, and the read rates of these objects.

Writes are counted at the block device of the temporary directory (`TMPDIR`), so no other program may write to
that device. The `write_bytes` of a process is not used, because it counts what the process submits rather
than what reaches the device. `dataset()` needs PyTorch.
"""

from __future__ import annotations

import os
import random
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

import trio

import blockstore
from benchmarks.markdown import section, spread, table
from blockstore import aio
from blockstore.config import CHECKPOINT_JOURNAL_BYTES
from blockstore.daemon.local_cluster import LocalCluster
from blockstore.ids import KiB
from blockstore.sync.object_transfer import run_concurrently
from blockstore.volume.maintenance.tasks import CHECKPOINT_SLOW_SECONDS
from blockstore_cli.bench.clusters import start_cluster
from blockstore_cli.bench.command import measure_rate
from blockstore_cli.bench.idle import read_cpu_seconds
from blockstore_cli.files.transfers import run
from blockstore_cli.temporary import temporary_folder

N_NODES, POLICY, N_IN_FLIGHT = 6, "ec(4,2)", 16
VALUE_BYTES = 128 * KiB
READ_NAMES = [f"read/{number:04}" for number in range(448)]
"""These objects fit into the open journal chunk, which is never packed."""
FILLER_NAMES = [
    f"filler/{n:04}" for n in range(len(READ_NAMES), CHECKPOINT_JOURNAL_BYTES // VALUE_BYTES + 16)
]
"""These objects fill the journal until a checkpoint is due, because only checkpointed values are packed."""
ROUNDS, SECONDS = 5, 1.0
QUIET_SECONDS = CHECKPOINT_SLOW_SECONDS + 6.0
"""Packing has finished if it moves nothing for this long. The owner looks for work every two seconds."""
PACKING_SECONDS_MAX = 120.0
SECTOR_BYTES = 512


def read_written_bytes(folder: Path) -> int:
    """Return the bytes written so far to the block device that holds `folder`."""
    device = folder.stat().st_dev
    counters = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat")
    if not counters.exists():
        raise SystemExit(f"{folder} is not on a block device. Set TMPDIR to a directory on ext4 or XFS.")
    os.sync()
    return int(counters.read_text().split()[6]) * SECTOR_BYTES  # See the kernel's block/stat.rst.


async def put_objects(cluster: LocalCluster, bucket_name: str, names: Sequence[str]) -> None:
    value = os.urandom(VALUE_BYTES)
    async with aio.connect(cluster.location, credentials=cluster.credentials) as store:
        bucket = await store.bucket(bucket_name)
        pending = iter(names)

        async def put_pending() -> None:
            for name in pending:
                await bucket.put(name, value)

        async with trio.open_nursery() as nursery:
            for _ in range(N_IN_FLIGHT):
                nursery.start_soon(put_pending)


def wait_for_packing(bucket: blockstore.Bucket) -> int:
    """Wait until packing has finished, and return the bytes that it has moved."""
    deadline, previous = time.monotonic() + PACKING_SECONDS_MAX, -1
    while (packed_bytes := int(bucket.facts()["packed_bytes"])) != previous:
        if time.monotonic() > deadline:
            raise TimeoutError(f"Packing did not finish within {PACKING_SECONDS_MAX:.0f} s.")
        previous = packed_bytes
        time.sleep(QUIET_SECONDS)
    return packed_bytes


def start_cpu_timer(cluster: LocalCluster) -> Callable[[], float]:
    """Return a function that returns the CPU seconds that the client and all nodes have used since now."""

    def read_total() -> float:
        return time.process_time() + sum(read_cpu_seconds(node.pid) for node in cluster.nodes)

    start = read_total()
    return lambda: read_total() - start


async def measure_gets(cluster: LocalCluster, bucket_name: str, n_in_flight: int) -> tuple[float, float]:
    """Return the gets per second and the CPU seconds per get, for a client that has read each object once."""
    rng, n_gets = random.Random(0), 0
    async with aio.connect(cluster.location, credentials=cluster.credentials) as store:
        bucket = await store.bucket(bucket_name)

        async def get() -> int:
            nonlocal n_gets
            assert len(await bucket.get(rng.choice(READ_NAMES))) == VALUE_BYTES
            n_gets += 1
            return 1

        await run_concurrently(READ_NAMES, bucket.get)
        cpu_seconds = start_cpu_timer(cluster)
        rate = await measure_rate(get, n_in_flight, SECONDS)
        return rate, cpu_seconds() / n_gets


def measure_dataset(cluster: LocalCluster, bucket_name: str) -> tuple[float, float]:
    """Return the samples per second and the CPU seconds per sample, after one epoch to warm up."""
    with blockstore.connect(cluster.location, credentials=cluster.credentials) as store:
        dataset = store.bucket(bucket_name).at("v1").dataset(prefix="read/")
        assert sum(len(data) for _, data in dataset) == len(READ_NAMES) * VALUE_BYTES
        cpu_seconds, start, epoch = start_cpu_timer(cluster), time.perf_counter(), 0
        while (elapsed := time.perf_counter() - start) < SECONDS:
            epoch += 1
            dataset.set_epoch(epoch)
            assert sum(1 for _ in dataset) == len(READ_NAMES)
        n_samples = epoch * len(READ_NAMES)
        return n_samples / elapsed, cpu_seconds() / n_samples


def measure_reads(cluster: LocalCluster, bucket_name: str) -> dict[str, tuple[float, float]]:
    """Run each read workload once, and return its rate and its CPU seconds per object."""
    return {
        f"get, {N_IN_FLIGHT} in flight": run(partial(measure_gets, cluster, bucket_name, N_IN_FLIGHT)),
        "get, 1 in flight": run(partial(measure_gets, cluster, bucket_name, 1)),
        "`dataset()`": measure_dataset(cluster, bucket_name),
    }


def _measure_read_rows(cluster: LocalCluster, bucket_name: str, stage: str, n_rounds: int) -> list[list[str]]:
    rounds = [measure_reads(cluster, bucket_name) for _ in range(n_rounds)]
    return [
        [
            f"{workload}, {stage}",
            spread((results[workload][0] for results in rounds), ",.0f"),
            spread((results[workload][1] * 1e6 for results in rounds), ",.0f"),
        ]
        for workload in rounds[0]
    ]


def measure(n_rounds: int = ROUNDS) -> str:
    with (
        temporary_folder("blockstore-") as folder,
        start_cluster(folder / "cluster", N_NODES, "tls") as cluster,
        blockstore.connect(cluster.location, credentials=cluster.credentials) as store,
    ):
        bucket = store.create_bucket("train", policy=POLICY)
        start = read_written_bytes(folder)
        run(partial(put_objects, cluster, bucket.name, READ_NAMES))
        first_bytes = read_written_bytes(folder) - start
        bucket.snapshot("v1")
        read_rows = _measure_read_rows(cluster, bucket.name, "before packing", n_rounds)
        start = read_written_bytes(folder)
        run(partial(put_objects, cluster, bucket.name, FILLER_NAMES))
        packed_bytes = wait_for_packing(bucket)
        total_bytes = first_bytes + read_written_bytes(folder) - start
        read_rows += _measure_read_rows(cluster, bucket.name, "after packing", n_rounds)
    n_objects = len(READ_NAMES) + len(FILLER_NAMES)
    put_bytes = n_objects * VALUE_BYTES
    write_rows = [
        ["Before packing", f"{first_bytes / (len(READ_NAMES) * VALUE_BYTES):.2f}"],
        [f"With {packed_bytes / put_bytes:.0%} of the values packed", f"{total_bytes / put_bytes:.2f}"],
    ]
    return section(
        "Small objects under erasure coding",
        f"""A remote client puts {n_objects:,} objects of 128 KiB into an `{POLICY}` bucket on {N_NODES}
        nodes, with {N_IN_FLIGHT} in flight. The written bytes are counted at the block device, so they
        include replicas, parity and the file system's metadata. The first {len(READ_NAMES)} objects are read
        with warm caches in {n_rounds} rounds, before and after the owner packs them. `dataset()` is iterated
        in one process. The CPU time is that of the client and all nodes. Command:
        `python -m benchmarks.coded_puts`.""",
        table(["Stage", "Bytes written per byte put"], write_rows),
        table(["Workload", "Objects per second", "CPU µs per object"], read_rows),
    )


if __name__ == "__main__":
    print(measure())
