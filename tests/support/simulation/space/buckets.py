"""The buckets of a space seed, with their snapshots and clones. `chaos/history.py` checks every read."""

from __future__ import annotations

import random
from contextlib import suppress
from dataclasses import dataclass

from blockstore.aio import Bucket, ObjectReader, Snapshot
from blockstore.errors import AlreadyExists, NotFound, PreconditionFailed
from blockstore.volume.chunks.entry import OPEN
from chaos.history import Bounds, BucketHistory
from tests.support.simulation.space.plan import SIZE_MIXES, VolumePlan
from tests.support.simulation.space.scale import DIVISOR
from tests.support.simulation.space.volume import FilledVolume, SpaceClients

OPEN_FILES_MAX = 8
RETAINED_SHARE_MAX = 0.5
"""A bucket is cloned only while its chunks take less than this part of the usable share."""


@dataclass(slots=True)
class _KeptState:
    """A snapshot. Once it has a clone of the same name, `view` reads the clone."""

    name: str
    bounds: Bounds
    view: Snapshot | Bucket | None = None


class FilledBucket(FilledVolume):
    usable_share = 0.8

    def __init__(self, clients: SpaceClients, name: str, plan: VolumePlan) -> None:
        super().__init__(clients, name, plan)
        self._history = BucketHistory(len(clients.volumes), violations=clients.watch.violations)
        self._present: list[str] = []  # The objects that may exist, and that no writer is changing.
        self._charges: dict[str, int] = {}
        self._files: list[tuple[str, int, ObjectReader]] = []
        self._kept: _KeptState | None = None
        self._pending_floors: dict[str, int] | None = None  # Set while a snapshot is being created.
        self._retained_bytes = 0
        self._retained_versions: dict[str, int] = {}  # The versions up to these are in retained chunks.

    async def load(self, policy: str, rng: random.Random) -> None:
        self._bucket = await self.clients.store.create_bucket(self.name, policy=policy)
        self._reader = await self.clients.second_store.bucket(self.name)
        loaded_bytes = self.target_bytes * (1.5 if self.plan.is_idle else 1)
        while self.live_bytes + (size := self._draw_size(rng)) <= loaded_bytes and self.may_grow(size):
            await self._put(self._draw_name(rng), size, rng)
        while self.live_bytes > self.target_bytes:
            await self._delete(self._take_name(rng))

    # --- writes

    async def write(self, rng: random.Random) -> None:
        size = self._draw_size(rng)
        if self.may_grow(size) and rng.random() < 0.95:
            is_new = not self._present or (self.live_bytes < self.target_bytes and rng.random() < 0.7)
            await self._put(self._draw_name(rng) if is_new else self._take_name(rng), size, rng)
        elif self._present and (self._kept is None or rng.random() < 0.1):
            await self._delete(self._take_name(rng))

    def _draw_size(self, rng: random.Random) -> int:
        mix = SIZE_MIXES[self.plan.size_mix]
        return rng.randint(*rng.choices(list(mix), list(mix.values()))[0]) // DIVISOR

    def _draw_name(self, rng: random.Random) -> str:
        return f"{self.name}/{rng.getrandbits(48):x}"

    def _take_name(self, rng: random.Random) -> str:
        return self._present.pop(rng.randrange(len(self._present)))

    async def _put(self, name: str, size: int, rng: random.Random) -> None:
        version, data = self._history.ask(name, size)
        self._charge(name)
        with self.clients.attempt_write(f"a put of {size} bytes to {name}", size, rng):
            await self._bucket.put(name, data)
            self._history.acknowledge(name, version)
        self._charge(name)
        self._present.append(name)

    async def _delete(self, name: str) -> None:
        version = self._history.begin_deletion(name)
        await self.clients.insist(f"deleting {name}", lambda: self._bucket.delete_many([name]))
        self._history.acknowledge(name, version)
        self._charge(name)

    def _charge(self, *names: str) -> None:
        """Update `live_bytes` with every version of the objects that the store may have to keep."""
        for name in names:
            register = self._history.registers[name]
            floor = register.floor if self._pending_floors is None else self._pending_floors.get(name, 0)
            low, high = self._kept.bounds.get(name, (0, 0)) if self._kept else (0, 0)
            versions = {*range(floor, register.asked + 1), *range(low, high + 1)}
            retained = self._retained_versions.get(name, 0)
            charge = sum(register.sizes[version] or 0 for version in versions if version > retained)
            self.live_bytes += charge - self._charges.get(name, 0)
            self._charges[name] = charge

    # --- snapshots and clones

    async def change_snapshots(self, rng: random.Random) -> None:
        clients, kept = self.clients, self._kept
        if kept is None:
            await self._create_snapshot(f"kept-{rng.getrandbits(32):x}")
        elif clients.plan.has_clones and not self._retained_bytes and self._may_clone():
            await self._create_clone(kept)
        else:
            kept.view = None
            await clients.insist(f"deleting {kept.name}", lambda: self._delete_kept(kept))
            self.live_bytes -= self._retained_bytes
            self._kept, self._retained_bytes, self._retained_versions = None, 0, {}
        self._charge(*self._charges)

    async def _create_snapshot(self, name: str) -> None:
        floors = self._pending_floors = self._history.bounds_before()
        await self.clients.insist(f"snapshot {name}", lambda: self._bucket.snapshot(name, exist_ok=True))
        self._kept, self._pending_floors = _KeptState(name, self._history.bounds(floors)), None
        self._kept.view = await self.clients.insist(f"opening {name}", lambda: self._reader.at(name))
        self.clients.counts["snapshots"] += 1

    def _find_chunk_bytes(self) -> int | None:
        """Return the size that the bucket's current chunks can reach, or None if it has no owner."""
        if (chunks := self.find_chunks()) is None:
            return None
        return sum(
            entry.placement.k * (entry.capacity if entry.length == OPEN else entry.length) for entry in chunks
        )

    def _may_clone(self) -> bool:
        n_bytes = self._find_chunk_bytes()
        return n_bytes is not None and n_bytes < RETAINED_SHARE_MAX * self.usable_bytes

    async def _create_clone(self, kept: _KeptState) -> None:
        """Clone the snapshot. The clone retains entire chunks, including their garbage."""

        async def clone() -> Bucket:
            with suppress(AlreadyExists):
                await self._bucket.clone(kept.name, kept.name)
            return await self.clients.second_store.bucket(kept.name)

        self._retain_chunks()
        kept.view = await self.clients.insist(f"cloning {kept.name}", clone)
        self._retain_chunks()
        self.clients.counts["clones"] += 1

    def _retain_chunks(self) -> None:
        if (n_bytes := self._find_chunk_bytes()) is not None:
            self.live_bytes += n_bytes - self._retained_bytes
            self._retained_bytes, self._retained_versions = n_bytes, self._history.bounds_before()
            self._charge(*self._charges)

    async def _delete_kept(self, kept: _KeptState) -> None:
        with suppress(NotFound):
            await self.clients.store.delete_bucket(kept.name)
        with suppress(NotFound):
            await self._bucket.delete_snapshot(kept.name)

    # --- reads

    async def read(self, rng: random.Random) -> None:
        with self.clients.attempt(f"a read of {self.name}"):
            if self._kept is not None and self._kept.bounds and rng.random() < 0.5:
                await self._check_kept(self._kept, rng.choices(list(self._kept.bounds), k=3))
            elif len(self._files) == OPEN_FILES_MAX:
                await self._check_file(*self._files.pop(rng.randrange(OPEN_FILES_MAX)))
            elif self._present:
                name = rng.choice(self._present)
                floor = self._history.floor(name)
                try:
                    self._files.append((name, floor, await self._reader.open(name)))
                except NotFound:
                    self._history.check(name, floor, None)

    async def _check_file(self, name: str, floor: int, file: ObjectReader) -> None:
        """Read a file whose location is as old as the handle. Only a replaced version may be gone."""
        try:
            self._history.check(name, floor, await file.read())
            self.clients.counts["reads of files opened earlier"] += 1
        except PreconditionFailed:
            if self._history.registers[name].asked == floor:
                raise

    async def _check_kept(self, kept: _KeptState, names: list[str]) -> None:
        if (view := kept.view) is None:
            return
        try:
            values = await view.read_many(names, missing_ok=True)
        except NotFound:
            if kept.view is view:
                raise
        if kept.view is view:  # Otherwise it was deleted during the read.
            for name, data in zip(names, values, strict=True):
                self._history.check_snapshot(kept.name, name, kept.bounds, data)
            self.clients.counts["reads of snapshots and clones"] += len(names)

    async def verify(self) -> None:
        history, names = self._history, list(self._history.registers)
        while self._files:
            await self._check_file(*self._files.pop())
        for name, data in zip(names, await self._reader.read_many(names, missing_ok=True), strict=True):
            history.check(name, history.floor(name), data)
        history.check_listing([info.name async for info in self._reader.list()])
        if self._kept is not None:
            await self._check_kept(self._kept, names)
        self.clients.counts["reads"] += history.n_reads
