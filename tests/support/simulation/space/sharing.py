"""A bucket of a space seed whose objects share values.

It copies by reference, changes its policy, deletes what it lists, and is replaced by its own clone. One
operation runs at a time and is repeated until it succeeds, so the model is exact. Its live bytes are those of
the distinct values that an object or a snapshot can read.
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

import trio

from blockstore.admin.stored_policy import pin_stored_domain
from blockstore.errors import AlreadyExists, NotFound
from blockstore.ids import MiB
from tests.support.simulation.space.plan import CHEAPER_POLICIES, VolumePlan
from tests.support.simulation.space.scale import DIVISOR
from tests.support.simulation.space.volume import FilledVolume, KeptState, SpaceClients

POOL = random.Random(2).randbytes(MiB)
SIZES = MiB // 2 // DIVISOR, 6 * MiB // DIVISOR
GENERATIONS_MAX = 3
OBJECTS_MAX = 1_200

Value = tuple[int, int, int]
"""A serial number, and the range of `POOL` that the value holds."""


class SharingBucket(FilledVolume):
    usable_share = 0.8

    def __init__(self, clients: SpaceClients, name: str, plan: VolumePlan) -> None:
        super().__init__(clients, name, plan)
        self._objects: dict[str, Value] = {}
        self._n_values = self._generation = 0
        self._lock = trio.Lock()

    async def load(self, policy: str, rng: random.Random) -> None:
        self._reader = await self.clients.store.create_bucket(self.name, policy=policy)
        while self.live_bytes < self.target_bytes and await self._put(rng):
            pass

    def _charge_all(self) -> None:
        values = {value for model in (self._objects, *self.kept_models) for value in model.values()}
        self.live_bytes = sum(end - start for _, start, end in values)

    async def _insist(self, description: str, operation: Callable[[], Awaitable[object]]) -> None:
        await self.clients.insist(f"{description} in {self._reader.name}", operation)

    # --- writes

    async def write(self, rng: random.Random) -> None:
        steps = self._overwrite, self._copy, self._delete_listed, self._change_policy, self._replace_by_clone
        async with self._lock:
            await rng.choices(steps, (200, 4, 3, 1, 1))[0](rng)

    async def _overwrite(self, rng: random.Random) -> None:
        if self.live_bytes >= self.target_bytes or not await self._put(rng):
            await self.shrink(rng)

    async def _put(self, rng: random.Random) -> bool:
        size, name = rng.randint(*SIZES), f"{rng.getrandbits(48):012x}"
        if not self.may_grow(size):
            return False
        self._n_values += 1
        start = rng.randrange(len(POOL) - size)
        self._objects[name] = self._n_values, start, start + size
        self.live_bytes += size
        began = trio.current_time()
        await self._insist(
            f"a put of {size} bytes", partial(self._reader.put, name, POOL[start : start + size])
        )
        self.clients.count_write(size, began)
        return True

    async def shrink(self, rng: random.Random) -> None:
        """Delete a value with all its copies."""
        if self._objects:
            value = rng.choice(list(self._objects.values()))
            await self._delete([name for name, other in self._objects.items() if other == value])
            self._charge_all()

    async def _delete(self, names: list[str]) -> None:
        await self._insist("deleting objects", partial(self._reader.delete_many, names))
        for name in names:
            del self._objects[name]

    async def _copy(self, rng: random.Random) -> None:
        sources = rng.sample(list(self._objects), len(self._objects) // 4) * rng.choice((1, 3))
        for source in sources[: max(0, min(200, OBJECTS_MAX - len(self._objects)))]:
            target = f"{rng.getrandbits(48):012x}"
            await self._insist("a copy", partial(self._reader.copy, source, target))
            self._objects[target] = self._objects[source]
            self.clients.counts["copies"] += 1

    async def _delete_listed(self, rng: random.Random) -> None:
        """Delete some objects during a listing, which may be abandoned. Its view keeps them until then."""
        share, is_abandoned = rng.choice((0.1, 0.5)), rng.random() < 0.2
        doomed = {value for value in self._objects.values() if rng.random() < share}
        expected, listed = sorted(self._objects), []
        with self.clients.attempt(f"a listing of {self._reader.name}"):
            async for info in self._reader.list():
                if not listed:
                    await self._delete([name for name in expected if self._objects[name] in doomed])
                listed.append(info.name)
                if is_abandoned:
                    break
            if not {*self._objects} <= {*listed} <= {*expected} and not is_abandoned:
                self.clients.watch.accuse(f"a listing of {self._reader.name} is wrong")
        self._charge_all()
        self.clients.counts["deletions during a listing"] += 1

    async def _change_policy(self, rng: random.Random) -> None:
        """Choose a policy that needs no more space than that of the plan."""
        plan, store = self.clients.plan, self.clients.store
        if cheaper := CHEAPER_POLICIES.get(plan.policy):
            policy = pin_stored_domain(rng.choice((plan.policy, *cheaper)), len(plan.disk_bytes))
            await self._insist("a change of policy", partial(store.change_policy, self._reader.name, policy))
            self.clients.counts["changes of policy"] += 1

    async def _replace_by_clone(self, rng: random.Random) -> None:
        if self._generation == GENERATIONS_MAX:
            return
        self._generation += 1
        source, name = self._reader, f"{self.name}-{self._generation}"

        async def clone() -> None:
            await source.snapshot("cloned", exist_ok=True)
            with suppress(AlreadyExists):
                await source.clone("cloned", name)

        async def delete() -> None:
            with suppress(NotFound):
                await self._delete_volume(source.name)

        await self._insist("cloning", clone)
        self._reader = await self.clients.insist(f"opening {name}", partial(self._open, name))
        await self._insist("deleting the source", delete)
        self.snapshots = []
        self._charge_all()
        self.clients.counts["deleted sources of clones"] += 1

    # --- snapshots

    async def change_snapshots(self, rng: random.Random) -> None:
        async with self._lock:
            if self.snapshots:
                await self._use_last_snapshot(rng)
                await self._delete_snapshots(0)
            else:
                await self._create_snapshot(f"kept-{rng.getrandbits(32):x}")
        await trio.sleep(rng.uniform(0, 4))

    async def _capture(self, operation: Callable[[], Awaitable[None]]) -> dict[str, Value]:
        await operation()
        return dict(self._objects)

    def _count_bytes(self, model: dict[str, Value]) -> int:
        return sum(end - start for _, start, end in set(model.values()))

    async def _open(self, name: str):
        return await self.clients.second_store.bucket(name)

    async def _delete_volume(self, name: str) -> None:
        await self.clients.store.delete_bucket(name)

    # --- reads

    async def _check(self, view, model: dict[str, Value], names: list[str]) -> None:
        for name, data in zip(names, await view.read_many(names, missing_ok=True), strict=True):
            if data != POOL[model[name][1] : model[name][2]]:
                self.clients.watch.accuse(f"{name} of {self._reader.name} has the wrong content")
        self.clients.counts["reads"] += len(names)

    async def _verify_kept(self, kept: KeptState) -> None:
        await self._check(kept.view, kept.model, list(kept.model)[::8])

    async def read(self, rng: random.Random) -> None:
        async with self._lock:
            with self.clients.attempt(f"a read of {self._reader.name}"):
                names = rng.sample(list(self._objects), min(3, len(self._objects)))
                await self._check(self._reader, self._objects, names)

    async def verify(self) -> None:
        if [info.name async for info in self._reader.list()] != sorted(self._objects):
            self.clients.watch.accuse(f"{self._reader.name} has the wrong objects")
        for view, model in [
            (self._reader, self._objects),
            *((each.view, each.model) for each in self.snapshots),
        ]:
            await self._check(view, model, list(model))
