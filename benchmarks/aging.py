"""Block devices after use: random overwrites, scattered blocks and small discards, through the NBD gateway.

`python -m benchmarks.aging --help` lists the options for a smaller run.
"""

from __future__ import annotations

import argparse
import os
import random
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import blockstore
from benchmarks.markdown import section, spread, table
from benchmarks.prepared_data import read_cpu_seconds
from blockstore.daemon.local_cluster import LocalCluster
from blockstore.ids import KiB, MiB
from blockstore_cli.dev import wait_until_settled
from tests.system.nbd.gateways import NbdGatewayProcess
from tests.system.nbd.programs import fio_words, run

BLOCK = 4 * KiB
N_OVERWRITES = 4
SCATTERED_BLOCKS = (1_500, 3_000)
SCATTERED_DEVICE = 1024 * MiB
DISCARDED_DEVICE = 64 * MiB
N_ROUNDS = 3
N_NODES = 3
PARTS = ("overwrite", "scatter", "discard")

Command = Sequence[object]


class AgingBenchmark:
    """The parts of the benchmark. Each adds rows to the tables of space and of CPU time."""

    def __init__(
        self, cluster: LocalCluster, store: blockstore.Store, gateway: NbdGatewayProcess, directory: Path
    ) -> None:
        self._store, self._gateway, self._directory = store, gateway, directory
        self._pids = [gateway.process.pid, *(node.pid for node in cluster.nodes)]
        self.space_rows: list[list[str]] = []
        self.disk_rows: list[list[str]] = []
        self.cpu_rows: list[list[str]] = []

    def overwrite(self, size: int, quiet_seconds: float) -> None:
        """Compare a randomly overwritten device with a fresh one. The cluster must be empty."""
        self._fill("aged", size)
        for seed in range(N_OVERWRITES):
            self._fio("aged", size, "--rw=randwrite", f"--bs={BLOCK}", "--iodepth=64", f"--randseed={seed}")
        time.sleep(quiet_seconds)
        per_copy = self._read_disk_bytes() / N_NODES
        self.disk_rows.append(["After random overwrites", f"{per_copy / MiB:,.1f}", f"{per_copy / size:.2f}"])
        self._fill("fresh", size)
        aged, fresh = (
            ["nbdcopy", "--no-extents", self._gateway.uri(name), "null:"] for name in ("aged", "fresh")
        )
        self._compare("Sequential read after overwrites (baseline: fresh device)", aged, fresh)

    def scatter(self, n_blocks: int) -> None:
        """Compare `qemu-img convert` with nbdcopy on a device with scattered blocks."""
        name, image = f"scattered-{n_blocks}", self._directory / "copy"
        device = self._store.create_block_device(name, SCATTERED_DEVICE)
        for offset in random.Random(1).sample(range(0, SCATTERED_DEVICE, BLOCK), n_blocks):
            device.write(offset, os.urandom(BLOCK))
        uri = self._gateway.uri(name)
        self._compare(
            f"`qemu-img convert` of {n_blocks:,} blocks (baseline: nbdcopy)",
            ["qemu-img", "convert", "-f", "raw", "-O", "raw", uri, image],
            ["nbdcopy", uri, image],
        )

    def discard(self) -> None:
        """Discard a full device in pieces that are smaller than a span."""
        self._fill("discarded", DISCARDED_DEVICE)
        self._fio("discarded", DISCARDED_DEVICE, "--rw=trim", f"--bs={MiB // 2}", "--iodepth=16")
        self._add_space("After discards of 512 KiB", "discarded", DISCARDED_DEVICE)

    def _fill(self, name: str, size: int) -> None:
        self._store.create_block_device(name, size)
        self._fio(name, size, "--rw=write", f"--bs={MiB}", "--iodepth=8")

    def _fio(self, name: str, size: int, *job: str) -> None:
        run(*fio_words(self._gateway.uri(name), f"--size={size}", *job))

    def _read_disk_bytes(self) -> int:
        """Return the space that the files of all nodes occupy, as `du` counts it."""
        n_bytes = 0
        for folder, _, names in os.walk(self._directory / "lab"):
            for name in names:
                with suppress(FileNotFoundError):
                    n_bytes += 512 * Path(folder, name).lstat().st_blocks
        return n_bytes

    def _add_space(self, label: str, name: str, size: int) -> None:
        facts = self._store.block_device(name).facts()
        sizes = size, int(facts["allocated_bytes"]), int(facts["stored_bytes"])
        self.space_rows.append([label, *(f"{n_bytes / MiB:,.1f}" for n_bytes in sizes)])

    def _compare(self, label: str, subject: Command, baseline: Command) -> None:
        rounds = [(self._measure_cpu(subject), self._measure_cpu(baseline)) for _ in range(N_ROUNDS)]
        sides = [spread(side) for side in zip(*rounds, strict=True)]
        self.cpu_rows.append([label, *sides, spread((own / other for own, other in rounds), ".1f")])

    def _measure_cpu(self, command: Command) -> float:
        """Run a client and return the CPU seconds that the gateway and the nodes used meanwhile."""
        before = sum(map(read_cpu_seconds, self._pids))
        run(*command)
        return sum(map(read_cpu_seconds, self._pids)) - before


def measure(arguments: Sequence[str] = ()) -> str:
    """Run the benchmark and return its section of the page."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", action="append", choices=PARTS)
    parser.add_argument("--mib", type=int, default=256, help="size of the overwritten device")
    parser.add_argument("--quiet-seconds", type=float, default=60)
    options = parser.parse_args(arguments)
    parts = options.only or PARTS
    with (
        tempfile.TemporaryDirectory() as folder,
        LocalCluster.create(Path(folder, "lab"), N_NODES) as cluster,
    ):
        wait_until_settled(cluster)
        with (
            blockstore.connect(cluster.location, credentials=cluster.credentials) as store,
            NbdGatewayProcess(cluster, Path(folder)) as gateway,
        ):
            bench = AgingBenchmark(cluster, store, gateway, Path(folder))
            if "overwrite" in parts:
                bench.overwrite(options.mib * MiB, options.quiet_seconds)
            for n_blocks in SCATTERED_BLOCKS if "scatter" in parts else ():
                bench.scatter(n_blocks)
            if "discard" in parts:
                bench.discard()
    return section(
        "Aging of block devices",
        f"""All clients use the NBD gateway on three nodes, and there are no snapshots. fio fills a
        {options.mib} MiB device and overwrites all of it {N_OVERWRITES} times with random 4 KiB writes. After
        {options.quiet_seconds:.0f} idle seconds, nbdcopy reads it and a device that was only filled. The
        scattered blocks have 4 KiB each and lie at random offsets of a 1 GiB device that the gateway only
        reads. Space is per copy: allocated space is what the device references, and stored space is the size
        of its sealed chunks, including garbage that is not yet reclaimed. Disk space is the size of all the
        nodes' files, including journals and indexes. CPU time is the sum of the gateway and the nodes,
        in {N_ROUNDS} alternating rounds.""",
        table(["Space, MiB", "Device size", "Allocated", "Stored"], bench.space_rows),
        table(["Disk space", "MiB per copy", "Ratio to the device size"], bench.disk_rows),
        table(["CPU seconds", "Measured", "Baseline", "Ratio"], bench.cpu_rows),
    )


if __name__ == "__main__":
    print(measure(sys.argv[1:]))
