"""The client workload of the full-cluster simulation, with consistency checks on every result.

Clients put, get, delete, list, snapshot and race on one bucket. Only their links have faults. Any error that
the API does not document for this situation is a violation.
"""

from __future__ import annotations

import math
import random
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

import trio

from blockstore.aio import Bucket, Snapshot, Store
from blockstore.errors import (
    AlreadyExists,
    BlockStoreError,
    Busy,
    NoSpace,
    NotFound,
    PreconditionFailed,
    QuorumLost,
    Unavailable,
)
from blockstore.ids import KiB
from chaos.history import HEADER_BYTES, Bounds, BucketHistory, Register
from chaos.linearizability import ABSENT, RegisterOperation, find_contradiction

SIZES = (HEADER_BYTES, 200, 1 * KiB, 4 * KiB, 12 * KiB, 40 * KiB, 100 * KiB)
WEIGHTS = (6, 8, 8, 5, 3, 2, 1)
KEYS_PER_WRITER = 6
SHARED_KEYS = ("shared/a", "shared/b")
COUNTER = "shared/counter"
TIMEOUTS = (2.0, 8.0, 30.0)
"""Short timeouts abandon operations, which may then take effect later or never."""

EXPECTED_ERRORS = (Unavailable, QuorumLost, Busy, NoSpace)
"""Errors allowed while faults are active. `monitor.py` checks that `NoSpace` is justified."""


@dataclass
class WorkloadCounters:
    n_acknowledged: int = 0
    n_given_up: int = 0
    n_reads: int = 0
    n_checked: int = 0  # Single-object operations checked for linearizability.
    last_write: float = 0.0
    longest_gap: float = 0.0


@dataclass
class BucketBook:
    """The recorded history of one bucket."""

    name: str
    policy: str
    history: BucketHistory
    shared: dict[str, list[RegisterOperation]] = field(default_factory=dict[str, list[RegisterOperation]])
    increments: list[tuple[str, str, str]] = field(default_factory=list[tuple[str, str, str]])
    """`(old etag, new etag, client)` of each successful conditional put."""
    snapshots: dict[str, Bounds] = field(default_factory=dict[str, Bounds])


class SimBucketWorkload:
    """The clients of one bucket. Violations are reported to `accuse`."""

    def __init__(
        self, book: BucketBook, tally: WorkloadCounters, accuse: Callable[[str], None], think_seconds: float
    ) -> None:
        self.book, self.tally = book, tally
        self.accuse = self._accuse = accuse
        self._think_seconds = think_seconds
        self._stopping = False
        self.is_idle = False
        """Whether the clients skip their operations."""
        self._n_values = 0
        self._n_snapshots = 0
        self._deleted_snapshots: set[str] = set()  # Only acknowledged deletions.

    def stop(self) -> None:
        """Stop each client after its current operation."""
        self._stopping = True

    @property
    def is_stopping(self) -> bool:
        return self._stopping

    async def retry(self, rng: random.Random, act: Callable[[], Awaitable[None]]) -> None:
        while not self._stopping:
            await trio.sleep(rng.expovariate(1 / self._think_seconds))
            if not self._stopping and not self.is_idle:
                await act()

    async def attempt(self, description: str, act: Awaitable[object]) -> BlockStoreError | None:
        return await self._try(description, act)

    async def _try(self, description: str, act: Awaitable[object]) -> BlockStoreError | None:
        """Await the operation and return its error or None. Report unexpected errors as violations."""
        try:
            await act
        except EXPECTED_ERRORS as error:
            self.tally.n_given_up += 1
            return error
        except (NotFound, PreconditionFailed, AlreadyExists) as error:
            return error
        except BlockStoreError as error:
            self._accuse(f"{self.book.name}: {description} ended with {type(error).__name__}: {error}")
            return error
        return None

    def _acknowledged(self) -> None:
        now = trio.current_time()
        tally = self.tally
        tally.n_acknowledged += 1
        tally.longest_gap = max(tally.longest_gap, now - tally.last_write)
        tally.last_write = now

    # --- one writer for each object

    def writer(self, bucket: Bucket, number: int, rng: random.Random) -> Callable[[], Awaitable[None]]:
        async def act() -> None:
            if rng.random() < 0.1:
                async with trio.open_nursery() as nursery:  # A burst that fills one batch.
                    for key in range(KEYS_PER_WRITER):
                        nursery.start_soon(self._put, bucket, f"w{number}/{key}", HEADER_BYTES, rng, 8.0)
                return
            name = f"w{number}/{rng.randrange(KEYS_PER_WRITER)}"
            if rng.random() < 0.15:
                await self._delete(bucket, name, rng.choice(TIMEOUTS))
            else:
                size = rng.choices(SIZES, WEIGHTS)[0]
                await self._put(bucket, name, size, rng, rng.choice(TIMEOUTS))

        return act

    async def _put(self, bucket: Bucket, name: str, size: int, rng: random.Random, timeout: float) -> None:
        history = self.book.history
        is_new = self._must_be_missing(name) and rng.random() < 0.5
        version, data = history.ask(name, size)
        error = await self._try(f"put {name}", bucket.put(name, data, if_absent=is_new, timeout=timeout))
        if error is None:
            history.acknowledge(name, version)
            self.tally.n_checked += 1
            self._acknowledged()
        elif not isinstance(error, EXPECTED_ERRORS):
            self._accuse(f"{self.book.name}: put {name} (absent: {is_new}) was refused: {error}")

    async def _delete(self, bucket: Bucket, name: str, timeout: float) -> None:
        history = self.book.history
        may_be_missing = self._may_be_missing(name, history.floor(name))
        version = history.begin_deletion(name)
        error = await self._try(f"delete {name}", bucket.delete(name, timeout=timeout))
        if isinstance(error, NotFound) and not may_be_missing:
            self._accuse(f"{self.book.name}: delete {name} did not find what was acknowledged")
        if error is None or isinstance(error, NotFound):
            history.acknowledge(name, version)
            self.tally.n_checked += 1
            self._acknowledged()

    def _may_be_missing(self, name: str, floor: int) -> bool:
        """Return True if a read that began at version `floor` and ends now may find nothing."""
        register = self.book.history.registers.get(name, Register())
        return bool(register.absences(floor, register.asked))

    def _must_be_missing(self, name: str) -> bool:
        register = self.book.history.registers.get(name, Register())
        return register.acknowledged == register.asked and register.sizes[register.asked] is None

    # --- readers

    def reader(self, bucket: Bucket, rng: random.Random) -> Callable[[], Awaitable[None]]:
        async def act() -> None:
            names = sorted(self.book.history.registers)
            if not names:
                return
            draw = rng.random()
            if draw < 0.15:
                await self._read_many(bucket, rng.sample(names, min(len(names), 4)))
            elif draw < 0.25:
                await self._list(bucket)
            elif draw < 0.4 and self.book.snapshots:
                snapshot = rng.choice(list(self.book.snapshots))
                bounds = self.book.snapshots[snapshot]
                if bounds:
                    await self._read_of_snapshot(bucket, snapshot, rng.choice(sorted(bounds)))
            else:
                await self.check(bucket, rng.choice(names), rng.choice(TIMEOUTS))

        return act

    async def check(self, bucket: Bucket, name: str, timeout: float = 30.0) -> bool:
        """Read and check one object. Return False if it was unavailable."""
        floor = self.book.history.floor(name)
        results: list[bytes] = []

        async def get() -> None:
            results.append(await bucket.get(name, timeout=timeout))

        error = await self._try(f"get {name}", get())
        if isinstance(error, EXPECTED_ERRORS):
            return False
        self.tally.n_reads += 1
        self._judge(name, floor, results[0] if results else None)
        return True

    def _judge(self, name: str, floor: int, data: bytes | None) -> None:
        self.tally.n_checked += 1
        self.book.history.check(name, floor, data)
        self._report_violations()

    def _report_violations(self) -> None:
        violations = self.book.history.violations
        for violation in violations:
            self._accuse(f"{self.book.name}: {violation}")
        violations.clear()

    async def _read_many(self, bucket: Bucket, names: list[str]) -> None:
        floors = [self.book.history.floor(name) for name in names]
        results: list[bytes] = []

        async def read() -> None:
            results.extend(await bucket.read_many(names, timeout=8.0))

        if await self._try(f"read_many {names}", read()) is None:
            for name, floor, data in zip(names, floors, results, strict=True):
                self.tally.n_reads += 1
                self._judge(name, floor, data)

    async def _list(self, bucket: Bucket) -> None:
        """Check that a listing includes every object that was acknowledged and not deleted."""
        floors = {name: self.book.history.floor(name) for name in self.book.history.registers}
        listed: set[str] = set()

        async def read() -> None:
            async for info in bucket.list("w", timeout=8.0):
                listed.add(info.name)

        if await self._try("list", read()) is None:
            self.tally.n_reads += 1
            for name, floor in floors.items():
                if name not in listed and not self._may_be_missing(name, floor):
                    self._accuse(f"{self.book.name}: {name} is not listed, version {floor} was acknowledged")

    # --- snapshots

    def snapshotter(self, bucket: Bucket, rng: random.Random) -> Callable[[], Awaitable[None]]:
        async def act() -> None:
            book = self.book
            if len(book.snapshots) > 3 and rng.random() < 0.5:
                name = rng.choice(list(book.snapshots))
                del book.snapshots[name]
                error = await self._try("delete snapshot", bucket.delete_snapshot(name, timeout=8.0))
                if error is None:
                    self._deleted_snapshots.add(name)
                if isinstance(error, NotFound):
                    self._accuse(f"{book.name}: snapshot {name} was not there to be deleted")
                return
            self._n_snapshots += 1
            name = f"s{self._n_snapshots}"
            before = book.history.bounds_before()
            error = await self._try(f"snapshot {name}", bucket.snapshot(name, timeout=8.0))
            if error is None:
                self._acknowledged()
                book.snapshots[name] = book.history.bounds(before)
            elif not isinstance(error, EXPECTED_ERRORS):
                self._accuse(f"{book.name}: snapshot {name} was refused: {error}")

        return act

    async def _read_of_snapshot(self, bucket: Bucket, snapshot: str, name: str) -> bool:
        """Read and check an object in a snapshot. Return False if it was unavailable."""
        book = self.book
        results: list[bytes] = []

        async def get() -> None:
            view: Snapshot = await bucket.at(snapshot, timeout=8.0)
            results.append(await view.get(name, timeout=30.0))

        error = await self._try(f"get {name}@{snapshot}", get())
        if snapshot not in book.snapshots:
            return True  # it was deleted meanwhile
        if isinstance(error, EXPECTED_ERRORS):
            return False
        if isinstance(error, NotFound) and error.kind == "snapshot":
            self._accuse(f"{book.name}: snapshot {snapshot} is gone")
            return True
        self.judge_snapshot(snapshot, name, book.snapshots[snapshot], results[0] if results else None)
        return True

    def judge_snapshot(self, snapshot: str, name: str, bounds: Bounds, data: bytes | None) -> None:
        """Check a value read from a snapshot."""
        self.tally.n_reads += 1
        self.book.history.check_snapshot(snapshot, name, bounds, data)
        self._report_violations()

    # --- many writers for one object

    def racer(self, bucket: Bucket, client_name: str, rng: random.Random) -> Callable[[], Awaitable[None]]:
        async def act() -> None:
            name = rng.choice(SHARED_KEYS)
            operations = self.book.shared.setdefault(name, [])
            begin = trio.current_time()
            if rng.random() < 0.5:
                self._n_values += 1
                value = f"{client_name} {self._n_values} ".ljust(HEADER_BYTES, ".")
                error = await self._try(f"put {name}", bucket.put(name, value.encode(), timeout=8.0))
                end = trio.current_time() if error is None else math.inf
                operations.append(RegisterOperation("write", value, begin, end))
                if error is None:
                    self._acknowledged()
                return
            found: list[bytes] = []

            async def get() -> None:
                found.append(await bucket.get(name, timeout=8.0))

            error = await self._try(f"get {name}", get())
            if not isinstance(error, EXPECTED_ERRORS):
                seen = found[0].decode() if found else ABSENT
                operations.append(RegisterOperation("read", seen, begin, trio.current_time()))
                self.tally.n_reads += 1

        return act

    def counter(self, bucket: Bucket, client_name: str, rng: random.Random) -> Callable[[], Awaitable[None]]:
        """Return a compare-and-swap action. Only one client may replace each version."""

        async def act() -> None:
            etag = ""

            async def look() -> None:
                nonlocal etag
                etag = (await bucket.stat(COUNTER, timeout=8.0)).etag

            error = await self._try(f"stat {COUNTER}", look())
            if isinstance(error, EXPECTED_ERRORS):
                return
            new = ""

            async def put() -> None:
                nonlocal new
                if etag:
                    info = await bucket.put(COUNTER, client_name.encode(), if_etag=etag, timeout=8.0)
                else:
                    info = await bucket.put(COUNTER, client_name.encode(), if_absent=True, timeout=8.0)
                new = info.etag

            if await self._try(f"put {COUNTER}", put()) is None:
                self._acknowledged()
                self.book.increments.append((etag, new, client_name))

        return act

    # --- Final verification

    async def check_audit(self, store: Store) -> None:
        """Check that each acknowledged snapshot deletion has one audit event, and no kept snapshot any."""
        book, deleted = self.book, set(self._deleted_snapshots)
        trail = await store.audit_trail(volume=book.name, kind="snapshot-deleted")
        counts = Counter(event.subject for event in trail.events)
        for name in sorted({*counts, *deleted}):
            if counts[name] != 1 or name in book.snapshots:
                self._accuse(f"{book.name}: the deletion of snapshot {name} has {counts[name]} audit events")

    async def verify(self, bucket: Bucket) -> None:
        """Check that every object and snapshot is readable and consistent after the faults end."""
        book = self.book
        for name in sorted(book.history.registers):
            if not await self.check(bucket, name):
                self._accuse(f"{book.name}: {name} cannot be read, though all faults are over")
        for snapshot, bounds in list(book.snapshots.items()):
            for name in sorted(bounds):
                if not await self._read_of_snapshot(bucket, snapshot, name):
                    self._accuse(f"{book.name}: {name}@{snapshot} cannot be read, though all faults are over")
        for name, operations in sorted(book.shared.items()):
            self.tally.n_checked += sum(one.end < math.inf for one in operations)
            problem = find_contradiction(operations)
            if problem:
                self._accuse(f"{book.name}: {name} is not linearizable: {problem}")
        for problem in find_forks(book.increments):
            self._accuse(f"{book.name}: {COUNTER}: {problem}")


def find_forks(increments: list[tuple[str, str, str]]) -> list[str]:
    """Describe each version that two clients both replaced or both created."""
    found: list[str] = []
    replaced: dict[str, str] = {}
    made: dict[str, str] = {}
    for old, new, client_name in increments:
        if old in replaced:
            found.append(f"{replaced[old]} and {client_name} both replaced version {old or 'none'}")
        if new in made:
            found.append(f"{made[new]} and {client_name} both made version {new}")
        replaced[old] = made[new] = client_name
    return found
