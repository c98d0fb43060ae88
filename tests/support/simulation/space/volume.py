"""What all kinds of volumes in a space seed share: the budget for live data, and the verdict on errors."""

from __future__ import annotations

import random
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Awaitable, Callable, Generator
from contextlib import contextmanager
from typing import TypeVar

import trio

from blockstore.aio import Store
from blockstore.errors import BlockStoreError
from blockstore.volume.chunks.entry import ChunkEntry
from tests.support.simulation.monitor import ClusterMonitor
from tests.support.simulation.space.oracle import SpaceOracle
from tests.support.simulation.space.plan import SpacePlan, VolumePlan

T = TypeVar("T")


class SpaceClients:
    """The state that the clients of one seed share. `second_store` belongs to another client."""

    def __init__(self, plan: SpacePlan, watch: ClusterMonitor, store: Store, second_store: Store) -> None:
        self.plan, self.watch, self.store, self.second_store = plan, watch, store, second_store
        self.oracle = SpaceOracle()
        self.volumes: list[FilledVolume] = []
        self.counts = Counter[str]()
        self.written_bytes = 0

    @property
    def fill(self) -> float:
        """An upper bound of the live data, as a fraction of the usable share."""
        needed = sum(volume.live_bytes / volume.usable_share for volume in self.volumes)
        return needed / self.plan.capacity_bytes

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
            self.written_bytes += n_bytes
            self.counts["writes"] += 1
            self.counts["writes under the invariant"] += self.oracle.applies_since(began)
        self.counts["canceled writes"] += scope.cancelled_caught

    async def insist(self, description: str, operation: Callable[[], Awaitable[T]]) -> T:
        """Repeat an idempotent operation until it succeeds."""
        while True:
            with self.attempt(description):
                return await operation()
            await trio.sleep(0.5)


class FilledVolume(ABC):
    """A volume, its clients' operations and the model that checks them."""

    usable_share: float

    def __init__(self, clients: SpaceClients, name: str, plan: VolumePlan) -> None:
        self.clients, self.name, self.plan = clients, name, plan
        self.live_bytes = 0
        """Includes what snapshots and clones keep, and writes whose outcome is unknown."""
        self.usable_bytes = self.usable_share * clients.plan.capacity_bytes
        self.target_bytes = int(plan.weight * clients.plan.fill * self.usable_bytes)

    def may_grow(self, n_bytes: int) -> bool:
        return self.clients.fill + n_bytes / self.usable_bytes <= self.clients.plan.fill

    def find_chunks(self) -> list[ChunkEntry] | None:
        """Return the owner's chunk table, or None if the volume has no owner."""
        for service in self.clients.watch.services():
            if service.record.name == self.name:
                return [entry for _, entry in service.state.chunks.entries()]
        return None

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
    async def change_snapshots(self, rng: random.Random) -> None:
        """Create, use or delete a snapshot."""

    @abstractmethod
    async def verify(self) -> None:
        """Read and check all data. No other operation is in progress."""
