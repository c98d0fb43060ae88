"""Volumes that are overwritten under rolling snapshots, on a disk that `space/scale.py` has scaled down."""

import os
import random
from functools import partial

import trio

from blockstore.ids import GiB, KiB, MiB
from tests.support.simulation.bootstrap import DISK
from tests.support.simulation.scenario import QUICK, run
from tests.support.simulation.small_disks import resize_disks
from tests.support.simulation.space.scale import (
    DIVISOR,
    SNAPSHOT_BYTES,
    SPAN_BYTES,
    find_scaled_sizes,
    scaled_down,
)

POOL = random.Random(1).randbytes(MiB)
STEP_BYTES = 4 * SPAN_BYTES


def run_aged(script, disk_bytes=2 * GiB, n_nodes=1, **settings):
    """Run `script(case, capacity)` on nodes whose disks each behave like one of `disk_bytes`."""

    async def scenario(case):
        await case.store.delete_bucket("x")
        await resize_disks(case, [disk_bytes // DIVISOR] * n_nodes)
        for node in case.cluster.nodes:
            node.machine.disk(DISK).bytes_per_second = 1e9 / DIVISOR
        await script(case, disk_bytes // DIVISOR)

    sizes = {name: size for name, size in find_scaled_sizes().items() if name in QUICK}
    with scaled_down(settings):
        run("replicated(1)", n_nodes, scenario, sizes | {"LOST_AFTER_SECONDS": 600.0})


def count_used_bytes(case):
    disks = [node.machine.disk(DISK) for node in case.cluster.nodes]
    return sum(disk.capacity_bytes - disk.free_bytes() for disk in disks)


class AgedVolume:
    """A volume of any kind as an array of units. Each holds a known slice of `POOL`, or is deleted."""

    def __init__(self, store, kind, size, *, name="aged", unit=8 * KiB):
        self.store, self.kind, self.name, self.rng = store, kind, name, random.Random(name)
        self.unit = 4 * unit if kind == "bucket" else unit
        self.starts = [self._draw() for _ in range(int(size) // STEP_BYTES * STEP_BYTES // self.unit)]
        self.snapshots, self.clones = {}, {}  # Their `starts`, by name.
        self.n_writes, self.longest_seconds = 0, 0.0

    def _draw(self):
        return self.rng.randrange(len(POOL) - self.unit)

    def _content(self, starts):
        return b"".join(POOL[start : start + self.unit] for start in starts)

    async def create(self):
        store, size = self.store, len(self.starts) * self.unit
        if self.kind == "bucket":
            self.volume = await store.create_bucket(self.name, policy="replicated(1)")
        elif self.kind == "device":
            self.volume = await store.create_block_device(self.name, size, policy="replicated(1)")
        else:
            self.volume = await store.create_file_tree(self.name, policy="replicated(1)", exist_ok=True)
            self._file = await self.volume.open_file("/image", os.O_RDWR | os.O_CREAT)
        n_units = 1 if self.kind == "bucket" else STEP_BYTES // self.unit
        for index in range(0, len(self.starts), n_units):
            await self.write(index, self.starts[index : index + n_units])
        return self

    async def write(self, index, starts):
        data, began = self._content(starts), trio.current_time()
        if self.kind == "bucket":
            await self.volume.put(str(index), data)
        elif self.kind == "device":
            await self.volume.write(index * self.unit, data)
        else:
            await self._file.write(index * self.unit, memoryview(data))
        self.starts[index : index + len(starts)] = starts
        self.longest_seconds = max(self.longest_seconds, trio.current_time() - began)

    async def overwrite_spans(self, step):
        n_units = SPAN_BYTES // self.unit
        for index in range(0, len(self.starts), step * n_units):
            await self.write(index, [self._draw() for _ in range(n_units)])

    async def delete_share(self, share):
        indexes = self.rng.sample(range(len(self.starts)), int(share * len(self.starts)))
        await self.volume.delete_many([str(index) for index in indexes])
        for index in indexes:
            self.starts[index] = None

    async def overwrite(self, turns, n_snapshots=0, renew=None):
        """Overwrite random units, and keep that many snapshots or call `renew` every `SNAPSHOT_BYTES`."""
        renew = renew or (n_snapshots and partial(self.renew_snapshots, n_snapshots))
        indexes = [index for index, start in enumerate(self.starts) if start is not None]
        for _ in range(int(turns * len(indexes))):
            if renew and not self.n_writes % (SNAPSHOT_BYTES // self.unit):
                await renew()
            self.n_writes += 1
            await self.write(self.rng.choice(indexes), [self._draw()])
            await trio.sleep(self.unit * DIVISOR / 100e6)

    async def snapshot(self, name):
        await self.volume.snapshot(name)
        self.snapshots[name] = list(self.starts)

    async def delete_snapshot(self, name):
        await self.volume.delete_snapshot(name)
        del self.snapshots[name]

    async def renew_snapshots(self, n_snapshots):
        await self.snapshot(f"after-{self.n_writes}")
        for name in [name for name in self.snapshots if name.startswith("after-")][:-n_snapshots]:
            await self.delete_snapshot(name)

    async def clone(self, snapshot, name):
        self.clones[name] = self.snapshots[snapshot]
        return await self.volume.clone(snapshot, name)

    async def open(self, name):
        store = self.store
        return await {"bucket": store.bucket, "device": store.block_device, "file": store.file_tree}[
            self.kind
        ](name)

    async def verify(self):
        """Check every byte of the volume, its snapshots and its clones."""
        volume = await self.open(self.name)
        await self.verify_view(volume, self.starts)
        for name, starts in self.snapshots.items():
            await self.verify_view(await volume.at(name), starts)
        for name, starts in self.clones.items():
            await self.verify_view(await self.open(name), starts)

    async def verify_view(self, view, starts):
        if self.kind == "bucket":
            values = await view.read_many([str(index) for index in range(len(starts))], missing_ok=True)
            is_intact = values == [None if start is None else self._content([start]) for start in starts]
        else:
            data = await (
                view.read(0, len(starts) * self.unit) if self.kind == "device" else view.read("/image")
            )
            is_intact = data == self._content(starts)
        assert is_intact, view
