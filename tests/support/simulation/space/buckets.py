"""The buckets of a space seed, with their snapshots and clones. `chaos/history.py` checks every read."""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable

from blockstore.aio import Bucket, ObjectReader
from blockstore.errors import NotFound, PreconditionFailed
from chaos.history import Bounds, BucketHistory
from tests.support.simulation.space.plan import SIZE_MIXES, VolumePlan
from tests.support.simulation.space.scale import DIVISOR
from tests.support.simulation.space.volume import FilledVolume, KeptState, SpaceClients

OPEN_FILES_MAX = 8


class FilledBucket(FilledVolume):
    usable_share = 0.8

    def __init__(self, clients: SpaceClients, name: str, plan: VolumePlan) -> None:
        super().__init__(clients, name, plan)
        self._history = BucketHistory(len(clients.volumes), violations=clients.watch.violations)
        self._present: list[str] = []  # The objects that may exist, and that no writer is changing.
        self._charges: dict[str, int] = {}
        self._files: list[tuple[str, int, ObjectReader]] = []
        self._pending_floors: dict[str, int] | None = None  # Set while a snapshot or clone is being created.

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
        elif self._present and (not self.kept_models or rng.random() < 0.1):
            await self.shrink(rng)

    async def shrink(self, rng: random.Random) -> None:
        if self._present:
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
            self.written_bytes += size
        self._charge(name)
        self._present.append(name)

    async def _delete(self, name: str) -> None:
        version = self._history.begin_deletion(name)
        await self.clients.insist(f"deleting {name}", lambda: self._bucket.delete_many([name]))
        self._history.acknowledge(name, version)
        self._charge(name)

    def _charge(self, *names: str) -> None:
        """Update `live_bytes` with every version of the objects that the store may have to keep."""
        models = self.kept_models
        for name in names:
            register = self._history.registers[name]
            floor = register.floor if self._pending_floors is None else self._pending_floors.get(name, 0)
            versions = set(range(floor, register.asked + 1))
            for low, high in {bounds.get(name, (0, 0)) for bounds in models}:
                versions.update(range(low, high + 1))
            charge = sum(register.sizes[version] or 0 for version in versions)
            self.live_bytes += charge - self._charges.get(name, 0)
            self._charges[name] = charge

    # --- snapshots and clones

    def _charge_all(self) -> None:
        self._charge(*(name for name, charge in self._charges.items() if charge))

    async def _capture(self, operation: Callable[[], Awaitable[None]]) -> Bounds:
        floors = self._pending_floors = self._history.bounds_before()
        await operation()
        self._pending_floors = None
        return self._history.bounds(floors)

    def _count_bytes(self, model: Bounds) -> int:
        return sum(
            max(self._history.registers[name].sizes[version] or 0 for version in range(low, high + 1))
            for name, (low, high) in model.items()
        )

    async def _open(self, name: str) -> Bucket:
        return await self.clients.second_store.bucket(name)

    async def _delete_volume(self, name: str) -> None:
        await self.clients.store.delete_bucket(name)

    async def _verify_kept(self, kept: KeptState) -> None:
        await self._check_kept(kept, list(kept.model))

    # --- reads

    async def read(self, rng: random.Random) -> None:
        with self.clients.attempt(f"a read of {self.name}"):
            kept = rng.choice([*self._list_kept(), None])
            if kept is not None and kept.model:
                await self._check_kept(kept, rng.choices(list(kept.model), k=3))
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

    async def _check_kept(self, kept: KeptState, names: list[str]) -> None:
        if (view := kept.view) is None:
            return
        try:
            values = await view.read_many(names, missing_ok=True)
        except NotFound:
            if kept.view is view:
                raise
        if kept.view is view:  # Otherwise it was deleted during the read.
            for name, data in zip(names, values, strict=True):
                self._history.check_snapshot(kept.name, name, kept.model, data)
            self.clients.counts["reads of snapshots and clones"] += len(names)

    async def verify(self) -> None:
        history, names = self._history, list(self._history.registers)
        while self._files:
            await self._check_file(*self._files.pop())
        for name, data in zip(names, await self._reader.read_many(names, missing_ok=True), strict=True):
            history.check(name, history.floor(name), data)
        history.check_listing([info.name async for info in self._reader.list()])
        for kept in self._list_kept():
            await self._check_kept(kept, names)
        self.clients.counts["reads"] += history.n_reads
