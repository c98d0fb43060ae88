"""The cases of the flow control benchmark, their goals and the verdict on a measurement."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from fnmatch import fnmatchcase
from typing import Literal

from blockstore.chunk.forwarding import FORWARDED_BYTES_MIN
from blockstore.ids import KiB, MiB

REPLICATED, CODED = "replicated(3)", "ec(2,1)"
DISK_BYTES_PER_SECOND = 25_000_000
SLOW_MEMBER_MBITS = 5
ADDED_SECONDS_MAX = 1.5

Fault = Literal["killed", "frozen", "slow", "hung-disk", "frozen-owner"]


@dataclass(frozen=True, slots=True)
class FlowCase:
    """A workload, its bottleneck and its goals."""

    name: str
    operation: Literal["put", "get", "batch", "first-get", "mixed"]
    size_bytes: int
    mbits: int = 1000
    bottleneck: Literal["client", "nodes", "disks", "all", "hosts"] = "client"
    """With `hosts`, every link is limited, and the busiest sender is measured."""
    n_clients: int = 1  # Each client is a process.
    n_tasks: int = 1  # The threads or tasks of each client.
    n_rounds: int = 1
    policy: str = REPLICATED
    queue_ms: int = 20
    fault: Fault | None = None
    n_copies: float = 1  # How often each byte must cross the bottleneck.
    share_min: float | None = None
    amplification_max: float | None = None

    @property
    def bytes_per_second(self) -> float:
        return DISK_BYTES_PER_SECOND if self.bottleneck == "disks" else self.mbits * 1e6 / 8


@dataclass(slots=True)
class FlowResult:
    """A measurement. Only successful operations count as goodput, but all count as bytes needed."""

    share: float
    amplification: float
    longest_seconds: float
    failures: list[str] = field(default_factory=list[str])
    usual_seconds: float = 0.0  # The median before the fault.
    disruptions: dict[str, int] = field(default_factory=dict[str, int])
    note: str = ""


def _transfer_cases() -> Iterator[FlowCase]:
    rows: list[tuple[int, Literal["put", "get"], float, float]] = [
        (10, "put", 2, 0.5), (10, "get", 4, 1), (100, "put", 16, 4), (100, "get", 16, 8),
        (1000, "put", 32, 32), (1000, "get", 32, 32),
    ]  # fmt: skip
    for mbits, operation, single_mib, shared_mib in rows:
        is_put = operation == "put"
        for n_clients, size_mib in ((1, single_mib), (8, shared_mib)):
            case = FlowCase(
                f"{operation}-{mbits}-x{n_clients}", operation, int(size_mib * MiB), mbits,
                n_clients=n_clients, amplification_max=1.05,
                n_copies=3 if is_put and size_mib * MiB < FORWARDED_BYTES_MIN else 1,
                share_min=0.8 if mbits < 1000 or (is_put and n_clients == 8) else None,
            )  # fmt: skip
            yield case
            if mbits < 1000:
                yield replace(case, name=f"ec-{case.name}", policy=CODED, n_copies=1.5 if is_put else 1)


_JOURNAL = FlowCase("journal-client-10", "put", 32 * KiB, 10, n_tasks=64, amplification_max=1.5)
_DISK = FlowCase(
    "disk-x8", "put", 16 * MiB, bottleneck="disks", n_clients=8, share_min=0.75, amplification_max=1.05
)
_SATURATED = FlowCase("saturated", "mixed", 8 * MiB, 100, "all", n_clients=6, n_tasks=2)
_PUT_FAULTS: tuple[Fault, ...] = ("killed", "frozen", "slow", "hung-disk")
_GET_FAULTS: tuple[Fault, ...] = ("killed", "frozen", "slow")

CASES = (
    *_transfer_cases(),
    FlowCase("put-100-32mib", "put", 32 * MiB, 100, "hosts", share_min=0.8, amplification_max=1.05),
    FlowCase("put-100-4mib", "put", 4 * MiB, 100, "hosts", n_rounds=8, share_min=0.6, amplification_max=1.05),
    _JOURNAL,
    replace(_JOURNAL, name="journal-nodes-10", bottleneck="nodes", n_copies=2),
    FlowCase(
        "journal-batches-100",
        "batch",
        704 * KiB,
        100,
        "nodes",
        n_tasks=8,
        n_rounds=4,
        n_copies=2,
        amplification_max=1.5,
    ),
    _DISK,
    replace(_DISK, name="disk-x24", n_tasks=3),
    *(FlowCase(f"fault-put-{fault}", "put", 8 * MiB, fault=fault) for fault in _PUT_FAULTS),
    *(FlowCase(f"fault-get-{fault}", "get", 16 * MiB, fault=fault) for fault in _GET_FAULTS),
    FlowCase("fault-first-get-slow", "first-get", 4 * MiB, fault="slow"),
    FlowCase("fault-frozen-owner", "put", 4 * KiB, fault="frozen-owner"),
    _SATURATED,
    replace(_SATURATED, name="saturated-queue-1s", queue_ms=1000),
)


def select_cases(patterns: Sequence[str]) -> list[FlowCase]:
    """Return the cases that match a glob, or all short cases. Raise ValueError if a glob matches nothing."""
    for pattern in patterns:
        if not any(fnmatchcase(case.name, pattern) for case in CASES):
            raise ValueError(f"No case matches {pattern!r}. Use --list to see the names.")
    if not patterns:
        return [case for case in CASES if case.operation != "mixed"]
    return [case for case in CASES if any(fnmatchcase(case.name, pattern) for pattern in patterns)]


def check_goals(case: FlowCase, result: FlowResult) -> dict[str, bool]:
    """Return each goal of the case, and whether the result meets it."""
    goals = {"no failure": not result.failures}
    if case.share_min is not None:
        goals[f">={case.share_min:.0%}"] = result.share >= case.share_min
    if case.amplification_max is not None:
        goals[f"<={case.amplification_max} B/B"] = result.amplification <= case.amplification_max
    if case.fault not in (None, "hung-disk"):
        added_seconds = result.longest_seconds - result.usual_seconds
        goals[f"<={result.usual_seconds:.2f}+{ADDED_SECONDS_MAX} s"] = added_seconds <= ADDED_SECONDS_MAX
    if case.operation == "mixed":
        goals["no disruption"] = not any(result.disruptions.values())
    return goals


def format_result(case: FlowCase, result: FlowResult) -> str:
    goals = check_goals(case, result)
    notes = [
        *(f"{count} {name}" for name, count in result.disruptions.items()),
        result.note,
        *result.failures[:1],
    ]
    return (
        f"{case.name:21} {result.share:4.0%} {result.amplification:5.2f} B/B {len(result.failures):3} failed "
        f"longest {result.longest_seconds:5.2f} s  {'met' if all(goals.values()) else 'MISSED':6} "
        f"({', '.join(goals)})  {'; '.join(filter(None, notes))}"
    ).rstrip()
