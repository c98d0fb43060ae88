"""Aged volumes on small disks: overwrite them at random, restart the store and verify every byte.

Each disk is a tmpfs, so this needs root. A turn overwrites as many bytes as the written volumes hold. The
rate and the write amplification are those of the last turn. The exit status is 1 after an error or a wrong
byte.
"""

from __future__ import annotations

import argparse
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import blockstore
from benchmarks.many_volumes import wait_until_hibernating
from blockstore.daemon.local_cluster import LocalCluster
from blockstore.ids import KiB, MiB
from blockstore.placement.policy import Policy
from blockstore_cli.dev import wait_until_settled
from chaos import network

FRESH_TURNS = 0.05
SNAPSHOT_BYTES = 16 * MiB
POOL = random.Random(1).randbytes(9 * MiB)


class SteadyCase(NamedTuple):
    kinds: tuple[str, ...]
    fill: float
    disk_mib: int
    write_kib: int = 64
    policy: str = "replicated(1)"
    has_daemons: bool = False
    """Each disk has a daemon. The first volume fills the free space with garbage, and then hibernates."""
    n_snapshots: int = 0
    """Each volume keeps this many snapshots, and takes one every `SNAPSHOT_BYTES`. They count as fill."""
    has_clone: bool = False
    """Each volume is cloned after its first overwrites. The clone counts as fill."""


MIXED = ("device", "device", "file", "bucket")
CASES = {
    "bucket-70": SteadyCase(("bucket",), 0.7, 1024, 1024),
    "bucket-80": SteadyCase(("bucket",), 0.8, 2048, 1024),
    "small-objects-80": SteadyCase(("bucket",), 0.8, 2048, 16),
    "device-50": SteadyCase(("device",), 0.5, 1024),
    "device-70": SteadyCase(("device",), 0.7, 2048),
    "file-50": SteadyCase(("file",), 0.5, 2048),
    "file-70": SteadyCase(("file",), 0.7, 2048),
    "coded-device-70": SteadyCase(("device",), 0.7, 1024, policy="ec(4,2)"),
    "cluster-buckets-80": SteadyCase(("bucket",) * 4, 0.8, 2048, 1024, "replicated(3)", True),
    "cluster-coded-buckets-80": SteadyCase(("bucket",) * 4, 0.8, 2048, 1024, "ec(2,1)", True),
    "cluster-mixed-70": SteadyCase(MIXED, 0.7, 2048, 64, "replicated(3)", True),
    "cluster-coded-mixed-70": SteadyCase(MIXED, 0.7, 2048, 64, "ec(2,1)", True),
}


class AgedVolume:
    """A volume of any kind as an array of units, each of which holds a known slice of `POOL`."""

    def __init__(self, name: str, kind: str, size: int, unit: int, n_snapshots: int = 0) -> None:
        self.name, self.kind, self.size, self.unit = name, kind, size, unit
        self.longest_seconds = 0.0
        self._rng = random.Random(name)
        self._starts = [self._rng.randrange(8 * MiB) for _ in range(size // unit)]
        self._step = unit if kind == "bucket" else MiB
        self._n_snapshots, self._n_writes = n_snapshots, 0
        self._snapshots: dict[str, list[int]] = {}
        self._clone_starts: list[int] | None = None

    def _content(self, offset: int, length: int, starts: list[int] | None = None) -> bytes:
        starts = (starts or self._starts)[offset // self.unit : (offset + length) // self.unit]
        return b"".join(POOL[start : start + self.unit] for start in starts)

    @contextmanager
    def _open(self, store: blockstore.Store) -> Iterator[Callable[[int, bytes], object]]:
        """Yield a function that writes at an offset."""
        if self.kind == "bucket":
            bucket = store.bucket(self.name)
            yield lambda at, data: bucket.put(str(at), data)
        elif self.kind == "device":
            yield store.block_device(self.name, writable=True).write
        else:
            with store.file_tree(self.name).open("/image", "r+b", buffering=0) as file:
                yield lambda at, data: (file.seek(at), file.write(data))

    def create(self, store: blockstore.Store, policy: str) -> None:
        if self.kind == "bucket":
            store.create_bucket(self.name, policy=policy)
        elif self.kind == "device":
            store.create_block_device(self.name, self.size, policy=policy)
        else:
            store.create_file_tree(self.name, policy=policy).path("/image").write_bytes(b"")
        with self._open(store) as write:
            for offset in range(0, self.size, self._step):
                write(offset, self._content(offset, self._step))

    def overwrite(self, store: blockstore.Store, turns: float) -> None:
        with self._open(store) as write:
            for _n in range(int(turns * len(self._starts))):
                index, began = self._rng.randrange(len(self._starts)), time.monotonic()
                self._starts[index] = self._rng.randrange(8 * MiB)
                write(index * self.unit, self._content(index * self.unit, self.unit))
                self.longest_seconds = max(self.longest_seconds, time.monotonic() - began)
                self._n_writes += 1
                if self._n_snapshots and not self._n_writes % (SNAPSHOT_BYTES // self.unit):
                    self._renew_snapshots(store)

    def _renew_snapshots(self, store: blockstore.Store) -> None:
        volume, name = self._find(store, self.name), f"after-{self._n_writes}"
        volume.snapshot(name)
        self._snapshots[name] = list(self._starts)
        for expired in list(self._snapshots)[: -self._n_snapshots]:
            volume.delete_snapshot(expired)
            del self._snapshots[expired]

    def clone(self, store: blockstore.Store) -> None:
        volume, self._clone_starts = self._find(store, self.name), list(self._starts)
        volume.snapshot("cloned")
        volume.clone("cloned", f"{self.name}-clone")
        volume.delete_snapshot("cloned")

    def count_wrong(self, store: blockstore.Store) -> int:
        """Read the volume, its snapshots and its clone."""
        volume = self._find(store, self.name)
        views = [
            (volume, self._starts),
            *((volume.at(name), starts) for name, starts in self._snapshots.items()),
        ]
        if self._clone_starts is not None:
            views.append((self._find(store, f"{self.name}-clone"), self._clone_starts))
        return sum(
            self._read(view, at) != self._content(at, self._step, starts)
            for view, starts in views
            for at in range(0, self.size, self._step)
        )

    def _read(self, view: Any, offset: int) -> object:
        if self.kind == "bucket":
            return view.get(str(offset))
        return (
            view.read(offset, MiB)
            if self.kind == "device"
            else view.read("/image", offset=offset, length=MiB)
        )

    def _find(self, store: blockstore.Store, name: str) -> Any:
        return {"bucket": store.bucket, "device": store.block_device, "file": store.file_tree}[self.kind](
            name
        )

    def fetch_fact(self, store: blockstore.Store, name: str) -> int:
        return int(self._find(store, self.name).facts()[name])


@contextmanager
def _small_store(case: SteadyCase) -> Iterator[Callable[[bool], blockstore.Store]]:
    """Yield a function that opens the store. Its argument says whether to restart the daemons first."""
    n_disks = Policy.parse(case.policy).n
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))

        def mount(path: Path) -> Path:
            path.mkdir()
            subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={case.disk_mib}m", "disk", path], check=True)
            stack.callback(subprocess.run, ["umount", "--lazy", path], check=True)
            return path

        class SmallCluster(LocalCluster):
            def _add(self, index: int, *args: int | None) -> None:  # type: ignore[override]
                mount(self.directory / f"node-{index + 1}")
                super()._add(index, *args)  # type: ignore[arg-type]

        def connect(is_restart: bool) -> blockstore.Store:
            if is_restart:
                cluster.stop()
                cluster.start()
            wait_until_settled(cluster)
            return blockstore.connect(cluster.location)

        if case.has_daemons:
            cluster = stack.enter_context(
                SmallCluster.create(directory / "cluster", n_disks, security="plain")
            )
            yield connect
        else:
            paths = [mount(directory / str(number)) / "store" for number in range(n_disks)]
            yield lambda _: blockstore.open(paths)


def _overwrite(store: blockstore.Store, volumes: Sequence[AgedVolume], turns: float) -> float:
    """Overwrite the volumes concurrently, and return the rate in MiB/s."""
    began = time.monotonic()
    with ThreadPoolExecutor(len(volumes)) as pool:
        list(pool.map(lambda volume: volume.overwrite(store, turns), volumes))
    return turns * sum(volume.size for volume in volumes) / MiB / (time.monotonic() - began)


def run_case(case: SteadyCase, turns: float) -> tuple[str, int]:
    """Return the figures and the number of wrong reads. Below two turns, measure the second half."""
    policy, measured = Policy.parse(case.policy), min(1.0, turns / 2)
    share_mib = case.disk_mib * policy.k * case.fill / len(case.kinds)
    size = int((share_mib - case.n_snapshots * SNAPSHOT_BYTES / MiB) / (1 + case.has_clone)) * MiB
    volumes = [
        AgedVolume(f"v{n}", kind, size, case.write_kib * KiB, case.n_snapshots)
        for n, kind in enumerate(case.kinds)
    ]
    active = volumes[case.has_daemons :]
    with _small_store(case) as open_store:
        with open_store(False) as store:
            for volume in volumes:
                volume.create(store, case.policy)
            fresh = _overwrite(store, active, FRESH_TURNS)
            for volume in volumes if case.has_clone else ():
                volume.clone(store)
            if case.has_daemons:
                volumes[0].overwrite(store, 0.6)
                wait_until_hibernating(store, len(volumes))
            _overwrite(store, active, turns - measured - FRESH_TURNS)
            before = sum(volume.fetch_fact(store, "written_bytes") for volume in volumes)
            rate = _overwrite(store, active, measured)
            written = sum(volume.fetch_fact(store, "written_bytes") for volume in volumes) - before
            n_owners = len({volume.fetch_fact(store, "owner") for volume in volumes})
        with open_store(True) as store:
            n_wrong = sum(volume.count_wrong(store) for volume in volumes)
    amplification = written * policy.k / policy.n / (measured * size * len(active))
    return (
        f"amplification {amplification:.1f}, {rate:.1f} MiB/s ({rate / fresh:.0%} of a fresh store), longest "
        f"write {max(volume.longest_seconds for volume in volumes):.2f} s, owning nodes {n_owners}"
    ), n_wrong


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cases", nargs="+", choices=CASES, metavar="CASE", help=", ".join(CASES))
    parser.add_argument("--turns", type=float, default=2.0)
    parser.add_argument("--disk-mib", type=int, help="override the size of the disks")
    parser.add_argument("--fill", type=float, help="override the fill")
    parser.add_argument("--write-kib", type=int, help="override the size of the writes")
    parser.add_argument("--snapshots", type=int, default=0, help="keep this many, and take one every 16 MiB")
    parser.add_argument("--clone", action="store_true", help="give half of the fill to a clone")
    args = parser.parse_args()
    if not network.is_inside():
        network.enter(sys.argv[1:], "benchmarks.steady")
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    n_failed = 0
    for name in args.cases:
        case = CASES[name]
        case = case._replace(
            disk_mib=args.disk_mib or case.disk_mib,
            fill=args.fill or case.fill,
            write_kib=args.write_kib or case.write_kib,
            n_snapshots=args.snapshots,
            has_clone=args.clone,
        )
        figures, n_wrong = run_case(case, args.turns)
        print(f"{name}: {figures}, wrong reads {n_wrong}", flush=True)
        n_failed += n_wrong
    return int(n_failed > 0)


if __name__ == "__main__":
    sys.exit(main())
