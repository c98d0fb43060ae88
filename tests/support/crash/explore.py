"""Exhaustive crash testing: run short operation sequences, crash at every step, and check recovery.

The explorer knows nothing about disk contents. A `CrashSubject` defines the operations and checks the
recovered state. For each sequence and each overlap of its operations, the disk is captured before every step,
together with what has been requested and acknowledged so far (`facts`, opaque here). Each such crash point is
tested in two ways:

    - Power failure: every state from `losses` is recovered and checked.
    - Process crash: unsynced writes remain visible, and that state is recovered and checked.

Recovery is itself crashed before each of its steps, up to `depth` levels deep. Whatever a recovery finds
counts as acknowledged: every later recovery must find the same.

A state that was already checked against the same facts is skipped.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from functools import partial
from itertools import product
from typing import Protocol

from tests.support.crash.losses import DiskState, WatchedDisk, losses

STAGGERS = (0, 2, None)
"""Disk steps to run before requesting the next operation. None runs until the disk is idle."""

DEPTH = 1
"""Number of nested crashes during recovery."""

REMEMBERED_STATES_MAX = 100_000
"""They take about 1 GB."""

USE_EVERY = 8
"""One in this many distinct recovered disks receives more writes and crashes again."""


class CrashWorkload[F_co](Protocol):
    """Runs operations on one disk and records what was requested and acknowledged."""

    def ask(self, operation: str) -> None: ...

    def facts(self) -> F_co: ...


class CrashSubject[F](Protocol):
    @property
    def name(self) -> str: ...

    @property
    def operations(self) -> Sequence[str]: ...

    @property
    def starts(self) -> Sequence[str]: ...

    def small_files(self) -> AbstractContextManager[None]:
        """Return a context manager that shrinks file sizes for the exploration."""
        ...

    def begin(self, start: str) -> tuple[WatchedDisk, CrashWorkload[F]]:
        """Return a disk in the initial state `start`, and a workload for it."""
        ...

    def is_relevant(self, start: str, operations: Sequence[str]) -> bool:
        """Return True if `start` matters for these operations. The first initial state is always used."""
        ...

    def recover(self, disk: WatchedDisk, facts: F) -> F:
        """Recover the disk and return what now counts as acknowledged.

        Raise AssertionError if it is wrong.
        """
        ...

    def go_on(self, disk: WatchedDisk, facts: F) -> F:
        """Recover the disk, write to it, and return what is then acknowledged."""
        ...


@dataclass
class ExplorationCounts:
    sequences: int = 0  # including each overlap
    moments: int = 0  # crash points
    crashes: int = 0  # post-crash states
    judged: int = 0  # distinct post-crash states
    in_recovery: int = 0  # distinct states from crashes during recovery
    reused: int = 0

    def add(self, other: ExplorationCounts) -> None:
        for name, value in vars(other).items():
            setattr(self, name, getattr(self, name) + value)

    def __str__(self) -> str:
        return (
            f"{self.sequences} sequences, {self.moments} moments, {self.crashes} crash states, "
            f"{self.judged} different ones judged ({self.in_recovery} of crashes within recovery), "
            f"{self.reused} used again"
        )


class CrashCheckFailed(AssertionError):
    """A failed check, with the sequence and crashes that led to it."""


@dataclass
class CrashExplorer[F]:
    subject: CrashSubject[F]
    depth: int = DEPTH
    use_every: int = USE_EVERY
    counts: ExplorationCounts = field(default_factory=ExplorationCounts)
    _judged: dict[tuple[DiskState, F], int] = field(default_factory=dict[tuple[DiskState, F], int])
    _used: set[tuple[DiskState, F]] = field(default_factory=set[tuple[DiskState, F]])
    _path: list[str] = field(default_factory=list[str])

    def run(self, start: str, stagger: int | None, operations: Sequence[str]) -> None:
        disk, story = self.subject.begin(start)
        moments = list[tuple[DiskState, F]]()

        def freeze() -> None:
            moment = (disk.freeze(), story.facts())
            if not moments or moments[-1] != moment:
                moments.append(moment)

        disk.on_step = freeze
        self._path = [f"{self.subject.name}: {start}, {' + '.join(operations)}, stagger {stagger}"]

        def ask_all() -> None:
            for operation in operations:
                story.ask(operation)
                _advance(disk, stagger)
            disk.settle()
            freeze()

        self._judge(ask_all)
        self.counts.sequences += 1
        self.counts.moments += len(moments)
        for n, (state, facts) in enumerate(moments):
            self._path.append(f"moment {n}")
            self._fail_at(state, facts, self.depth)
            self._path.pop()

    def limit_memory(self) -> None:
        """Forget the checked states if there are too many. They are then checked and counted again."""
        if len(self._judged) > REMEMBERED_STATES_MAX:
            self._judged.clear()
            self._used.clear()

    def _fail_at(self, state: DiskState, facts: F, depth: int) -> None:
        for n, crashed in enumerate(losses(state)):
            self._recover(crashed, facts, depth, f"the power fails, loss {n}")
        self._recover(state, facts, depth, "the process ends")

    def _recover(self, state: DiskState, facts: F, depth: int, description: str) -> None:
        self.counts.crashes += 1
        key = (state, facts)
        if self._judged.get(key, -1) >= depth:
            return
        is_new = key not in self._judged
        self._judged[key] = depth
        self.counts.judged += is_new
        self.counts.in_recovery += is_new and depth < self.depth
        self._path.append(description)
        disk = WatchedDisk(state)
        moments = dict[DiskState, None]()
        if depth:
            disk.on_step = lambda: moments.update({disk.freeze(): None})
        recovered_facts = self._judge(lambda: self.subject.recover(disk, facts))
        disk.on_step = None
        end = disk.freeze()
        moments.pop(end, None)
        if depth:
            for n, moment in enumerate(moments):
                self._path.append(f"recovery, step {n}")
                self._fail_at(moment, facts, depth - 1)
                self._path.pop()
            self._path.append("recovered")
            self._fail_at(end, recovered_facts, depth - 1)
            self._path.pop()
        if (end, recovered_facts) in self._used:
            self._path.pop()
            return
        self._used.add((end, recovered_facts))
        if len(self._used) % self.use_every == 0:
            self.counts.reused += 1
            self._path.append("recovered and used")
            disk = WatchedDisk(end)
            after = self._judge(lambda: self.subject.go_on(disk, recovered_facts))
            for n, crashed in enumerate(losses(disk.freeze())):
                self._path.append(f"the power fails, loss {n}")
                self._judge(partial(self.subject.recover, WatchedDisk(crashed), after))
                self._path.pop()
            self._path.pop()
        self._path.pop()

    def _judge[T](self, judge: Callable[[], T]) -> T:
        try:
            return judge()
        except Exception as error:
            raise CrashCheckFailed("; ".join(self._path) + f": {error!r}") from error


def sequences[F](
    subject: CrashSubject[F], n_operations: int
) -> Iterator[tuple[str, int | None, tuple[str, ...]]]:
    """Yield the initial state, stagger and operations of each sequence."""
    for start in subject.starts:
        for operations in product(subject.operations, repeat=n_operations):
            if start != subject.starts[0] and not subject.is_relevant(start, operations):
                continue
            for stagger in STAGGERS:
                if len(operations) > 1 or stagger is None:
                    yield start, stagger, operations


def _advance(disk: WatchedDisk, stagger: int | None) -> None:
    if stagger is None:
        disk.settle()
        return
    for _ in range(stagger):
        disk.step()
