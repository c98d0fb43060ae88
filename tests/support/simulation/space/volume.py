"""What all kinds of volumes in a space seed share: snapshots, clones, the budget and the verdict on errors.

Live bytes come from the clients' own model, never from the store. They include the limits in
docs/design/space.md: a chunk that a clone and its source both read may keep its garbage.
"""

from __future__ import annotations

import random
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Awaitable, Callable, Generator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

import trio

from blockstore.aio import Store
from blockstore.errors import AlreadyExists, BlockStoreError, NotFound
from tests.support.simulation.monitor import ClusterMonitor
from tests.support.simulation.space.oracle import SpaceOracle
from tests.support.simulation.space.plan import SpacePlan, VolumePlan
from tests.support.simulation.space.scale import SNAPSHOT_BYTES

FROZEN_SHARE_MIN = 2 / 128
"""The part of the capacity that a clone may always freeze, in garbage and in open chunks."""
SNAPSHOT_SECONDS_MAX = 4.0
FLATTEN_SECONDS_MAX = 20.0
ANCHOR_SECONDS = 5.0
"""The time in which a source releases the anchor of a deleted or flattened clone."""


@dataclass(slots=True)
class KeptState:
    """A snapshot or a clone. `view` reads it, and is None while it is being created or deleted."""

    name: str
    model: Any
    view: Any = None


class SpaceClients:
    """The state that the clients of one seed share. `second_store` belongs to another client."""

    def __init__(self, plan: SpacePlan, watch: ClusterMonitor, store: Store, second_store: Store) -> None:
        self.plan, self.watch, self.store, self.second_store = plan, watch, store, second_store
        self.oracle = SpaceOracle()
        self.volumes: list[FilledVolume] = []
        self.counts = Counter[str]()
        self.written_bytes = 0
        self.capacity_bytes = plan.capacity_bytes

    @property
    def fill(self) -> float:
        """An upper bound of the live data, as a fraction of the usable share."""
        needed = sum(volume.live_bytes / volume.usable_share for volume in self.volumes)
        return needed / self.capacity_bytes

    @contextmanager
    def attempt(self, description: str) -> Generator[None]:
        """Suppress the block's error, and report it unless the oracle allows it."""
        began = trio.current_time()
        try:
            yield
        except BlockStoreError as error:
            self.counts["errors"] += 1
            if not self.oracle.allows(error, began):
                self.watch.accuse(
                    f"{description} failed after {trio.current_time() - began:.1f} s, at {self.fill:.0%} "
                    f"of the usable share, with {type(error).__name__}: {error}"
                )

    @contextmanager
    def attempt_write(self, description: str, n_bytes: int, rng: random.Random) -> Generator[None]:
        """Like `attempt`, but count the write, and sometimes cancel it."""
        began = trio.current_time()
        with self.attempt(description), trio.CancelScope() as scope:
            if rng.random() < self.plan.cancel_share:
                scope.deadline = began + rng.uniform(0, rng.choice((0.005, 0.05, 0.5)))
            yield
            self.count_write(n_bytes, began)
        self.counts["canceled writes"] += scope.cancelled_caught

    def count_write(self, n_bytes: int, began: float) -> None:
        self.written_bytes += n_bytes
        self.counts["writes"] += 1
        self.counts["writes under the invariant"] += self.oracle.applies_since(began)

    async def insist[T](self, description: str, operation: Callable[[], Awaitable[T]]) -> T:
        """Repeat an idempotent operation until it succeeds."""
        while True:
            with self.attempt(description):
                return await operation()
            await trio.sleep(0.5)


class FilledVolume(ABC):
    """A volume, its clients' operations and the model that checks them."""

    usable_share: float
    _reader: Any
    """The second client's handle."""

    def __init__(self, clients: SpaceClients, name: str, plan: VolumePlan) -> None:
        self.clients, self.name, self.plan = clients, name, plan
        self.live_bytes = 0
        """Includes what snapshots and clones keep, and writes whose outcome is unknown."""
        self.target_bytes = int(plan.weight * clients.plan.fill * self.usable_bytes)
        self.written_bytes = 0
        self.snapshots: list[KeptState] = []
        self.clone: KeptState | None = None
        self._frozen_models: list[Any] = []  # The states that the clone's anchor keeps.
        self._clone_bytes = 0  # The garbage that it keeps, and the clone's own copy.

    @property
    def usable_bytes(self) -> float:
        return self.usable_share * self.clients.capacity_bytes

    @property
    def kept_models(self) -> list[Any]:
        return [snapshot.model for snapshot in self.snapshots] + self._frozen_models

    def may_grow(self, n_bytes: int) -> bool:
        return self.clients.fill + n_bytes / self.usable_bytes <= self.clients.plan.fill

    # --- snapshots and clones

    async def change_snapshots(self, rng: random.Random) -> None:
        """Take the next step with snapshots and clones, and wait until another one is due."""
        plan, due_bytes = self.clients.plan, self.written_bytes + SNAPSHOT_BYTES
        if self.clone is not None and rng.random() < 0.2:
            await self._end_clone(self.clone, rng)
        elif plan.has_clones and self.snapshots and self.clone is None and self._wants_clone(rng):
            await self._create_clone(rng.choice(self.snapshots))
        elif plan.n_rolling or not self.snapshots:
            await self._create_snapshot(f"kept-{rng.getrandbits(32):x}")
            await self._delete_snapshots(max(1, plan.n_rolling))
        else:
            await self._use_last_snapshot(rng)
            await self._delete_snapshots(0)
        with trio.move_on_after(SNAPSHOT_SECONDS_MAX * (1 if plan.n_rolling else rng.random())):
            while not plan.n_rolling or self.written_bytes < due_bytes:  # noqa: ASYNC110
                await trio.sleep(0.02)

    async def release_all(self) -> None:
        """Delete the snapshots and the clone."""
        await self._delete_snapshots(0)
        if self.clone is not None:
            await self._delete_clone(self.clone)

    def _wants_clone(self, rng: random.Random) -> bool:
        return rng.random() < (0.1 if self.clients.plan.n_rolling else 0.5)

    async def _create_snapshot(self, name: str) -> None:
        clients = self.clients

        async def create() -> None:
            await clients.insist(f"snapshot {name}", lambda: self._reader.snapshot(name, exist_ok=True))

        snapshot = KeptState(name, await self._capture(create))
        self.snapshots.append(snapshot)
        self._charge_all()
        snapshot.view = await clients.insist(f"opening {name}", lambda: self._reader.at(name))
        clients.counts["snapshots"] += 1

    async def _delete_snapshots(self, n_kept: int) -> None:
        async def delete(name: str) -> None:
            with suppress(NotFound):
                await self._reader.delete_snapshot(name)

        while len(self.snapshots) > n_kept:
            snapshot = self.snapshots[0]
            snapshot.view = None
            await self.clients.insist(f"deleting {snapshot.name}", partial(delete, snapshot.name))
            self.snapshots.pop(0)
        self._charge_all()

    async def _create_clone(self, snapshot: KeptState) -> None:
        clients, clone = self.clients, KeptState(f"{self.name}-{snapshot.name}", snapshot.model)

        async def create() -> None:
            with suppress(AlreadyExists):
                await self._reader.clone(snapshot.name, clone.name)

        self._add_clone_bytes(
            max(FROZEN_SHARE_MIN * clients.capacity_bytes, (1 - clients.fill) * self.usable_bytes / 2)
        )
        current = await self._capture(partial(clients.insist, f"cloning {snapshot.name}", create))
        self._frozen_models, self.clone = [*self.kept_models, current], clone
        self._charge_all()
        clone.view = await clients.insist(f"opening {clone.name}", lambda: self._open(clone.name))
        clients.counts["clones"] += 1

    def _add_clone_bytes(self, n_bytes: float) -> None:
        self._clone_bytes += int(n_bytes)
        self.live_bytes += int(n_bytes)

    async def _end_clone(self, clone: KeptState, rng: random.Random) -> None:
        """Delete the clone, sometimes after it was flattened. Without space, flattening only waits."""
        clients = self.clients

        async def is_independent() -> bool:
            return not (await clone.view.facts())["foreign_chunks"]

        if rng.random() < 0.5:
            self._add_clone_bytes(self._count_bytes(clone.model))
            await clients.insist(f"flattening {clone.name}", clone.view.flatten)
            with trio.move_on_after(FLATTEN_SECONDS_MAX if clients.fill < 1 else 2):
                while not await clients.insist("the facts of a clone", is_independent):  # noqa: ASYNC110
                    await trio.sleep(0.5)
                clients.counts["flattened clones"] += 1
        with clients.attempt(f"a read of {clone.name}"):
            await self._verify_kept(clone)
        await self._delete_clone(clone)

    async def _delete_clone(self, clone: KeptState) -> None:
        async def delete() -> None:
            with suppress(NotFound):
                await self._delete_volume(clone.name)

        clone.view = None
        await self.clients.insist(f"deleting {clone.name}", delete)
        await trio.sleep(ANCHOR_SECONDS)
        self._add_clone_bytes(-self._clone_bytes)
        self.clone, self._frozen_models = None, []
        self._charge_all()

    def _list_kept(self) -> list[KeptState]:
        return [*self.snapshots, *filter(None, [self.clone])]

    async def _use_last_snapshot(self, rng: random.Random) -> None:
        with self.clients.attempt(f"a read of a snapshot of {self.name}"):
            await self._verify_kept(self.snapshots[-1])

    @abstractmethod
    async def _capture(self, operation: Callable[[], Awaitable[None]]) -> Any:
        """Run `operation`, and return a model of every state that the volume may have had meanwhile."""

    @abstractmethod
    def _count_bytes(self, model: Any) -> int:
        """Return the most that a volume with this state needs."""

    @abstractmethod
    def _charge_all(self) -> None:
        """Update `live_bytes` after `kept_models` has changed."""

    @abstractmethod
    async def _open(self, name: str) -> Any: ...

    @abstractmethod
    async def _delete_volume(self, name: str) -> None: ...

    @abstractmethod
    async def _verify_kept(self, kept: KeptState) -> None: ...

    # --- data

    @abstractmethod
    async def shrink(self, rng: random.Random) -> None:
        """Delete a little data."""

    @abstractmethod
    async def load(self, policy: str, rng: random.Random) -> None:
        """Create the volume, and fill it to `target_bytes`."""

    @abstractmethod
    async def write(self, rng: random.Random) -> None:
        """Make one random change within the budget. Several tasks call this concurrently."""

    @abstractmethod
    async def read(self, rng: random.Random) -> None:
        """Check one random read."""

    @abstractmethod
    async def verify(self) -> None:
        """Read and check all data. No other operation is in progress."""
