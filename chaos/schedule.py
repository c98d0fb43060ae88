"""The fault schedule, derived from a seed so that a run can be reproduced.

A fault targets a role (the control plane leader, a bucket's owner, or any node), which is resolved to a node
when the fault is injected. The faults of one step overlap on different nodes. The next step begins when all
daemons are back and all damage is repaired.

Unless it crashes all nodes, a step affects at most two, which the policies must survive. With replicated(3),
no data is lost then, but operations that need more members wait.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

FaultKind = Literal[
    "kill",
    "freeze",
    "restart",
    "cut",
    "oneway",
    "flap",
    "slow",
    "full",
    "power",
    "blackout",
    "rot",
    "rotlog",
    "wipe",
    "damage",
    "pause",
    "isolate",
    "hang",
    "mtu",
    "port",
    "unmount",
]
TargetRole = Literal["leader", "owner", "anyone"]

DESCRIPTIONS: dict[FaultKind, str] = {
    "kill": "SIGKILL, then a restart",
    "freeze": "SIGSTOP, then SIGCONT: the daemon keeps its connections but does not respond",
    "restart": "SIGTERM, then a restart",
    "cut": "a node is partitioned from one peer, from all peers, or from all peers and the client",
    "oneway": "a node's outgoing or incoming packets are dropped",
    "flap": "a node's links go down and up several times per second",
    "slow": "a node's bandwidth is throttled",
    "full": "a node's disk is full; half of the time, the node is also killed and restarted on the full disk",
    "power": "a node loses power and all unsynced data",
    "blackout": "all nodes lose power simultaneously",
    "rot": "bits flip in a node's fragments and journals; then all disks are scrubbed",
    "rotlog": "a node is killed and restarted with a flipped bit in its control plane log",
    "wipe": "a node is killed and restarted with empty disks",
    "damage": "all nodes crash, one disk's open journals are damaged, and the nodes boot in two waves",
    "pause": "an owner gets SIGSTOP, its key is overwritten, and reads wait in its sockets until SIGCONT",
    "isolate": "an owner is partitioned, its key is overwritten, and reads reach it when the partition heals",
    "hang": "a node's file system is frozen, so that all writes to it hang",
    "mtu": "packets over 1,400 bytes are dropped on their way to a node",
    "port": "a node's data port is blocked, while its heartbeats continue",
    "unmount": "a node's file system is unmounted while the daemon runs",
}
KINDS: tuple[FaultKind, ...] = tuple(DESCRIPTIONS)
SIGNAL_KINDS: tuple[FaultKind, ...] = (
    "kill",
    "freeze",
    "restart",
    "rot",
    "rotlog",
    "wipe",
    "damage",
    "pause",
)
"""Faults that need only processes and files. The others need namespaces and loop devices (`network.py`)."""
LASTING: tuple[FaultKind, ...] = ("rot", "wipe", "damage")
"""Faults that leave damage to repair."""
PARTIAL: tuple[FaultKind, ...] = ("hang", "mtu", "port", "unmount")
"""Faults that leave a daemon running, but unable to serve (`partial_faults.py`)."""
ALONE: tuple[FaultKind, ...] = ("blackout", "damage")
WITH_WAITING_READS: tuple[FaultKind, ...] = ("pause", "isolate")
"""Faults that target the owner of a quiet bucket (`waiting_reads.py`)."""
AIMS: tuple[TargetRole, ...] = ("leader", "owner", "anyone")
CONCURRENT_FAULTS_MAX = 2

HOLD_SECONDS: dict[FaultKind, tuple[float, float]] = {
    "full": (4.0, 8.0),  # A full disk only matters when a new slot is created.
    "rot": (1.0, 2.0),
    "damage": (3.0, 5.0),  # The first wave needs time for an election and for takeovers.
    **dict.fromkeys(PARTIAL, (4.0, 16.0)),  # Some end before the eviction, and some after it.
}
"""The shortest and longest duration by fault kind."""
USUAL_HOLD_SECONDS = (0.5, 3.0)
PAUSE_SECONDS = (0.8, 1.8)
QUIET_STEP_SECONDS = 5.0


@dataclass(frozen=True, slots=True)
class Fault:
    """A fault that affects the daemon with the role `aim` for `hold` seconds."""

    kind: FaultKind
    aim: TargetRole
    index: int  # selects among the nodes with that role
    hold: float
    detail: int  # selects a variant of the fault

    def __str__(self) -> str:
        return f"{self.kind} {self.aim} for {self.hold:.1f} s"


@dataclass(frozen=True, slots=True)
class FaultStep:
    """A pause of `pause` seconds, followed by overlapping faults."""

    pause: float
    faults: tuple[Fault, ...]

    @property
    def label(self) -> str:
        return "+".join(sorted(fault.kind for fault in self.faults))


def plan(
    seed: int,
    n_faults: int,
    kinds: Sequence[FaultKind] = ("kill",),
    at_once: int = 1,
    hold: tuple[float, float] | None = None,
    pause: tuple[float, float] = PAUSE_SECONDS,
) -> list[FaultStep]:
    """Return a schedule that uses every kind and role about equally. `hold` overrides the durations.

    Without kinds, the schedule has `n_faults` steps that only pause.
    """
    assert 1 <= at_once <= CONCURRENT_FAULTS_MAX
    if not kinds:
        return [FaultStep(QUIET_STEP_SECONDS, ())] * n_faults
    rng = random.Random(seed)
    faults: list[Fault] = []
    while len(faults) < n_faults:
        for kind in rng.sample(kinds, len(kinds)):
            aim = AIMS[len(faults) // len(kinds) % len(AIMS)]
            span = hold or HOLD_SECONDS.get(kind, USUAL_HOLD_SECONDS)
            faults.append(Fault(kind, aim, rng.randrange(1_000), rng.uniform(*span), rng.randrange(1_000)))
    steps: list[FaultStep] = []
    waiting = faults[:n_faults]
    while waiting:
        together = [waiting.pop(0)]
        while waiting and len(together) < at_once and _may_join(together, waiting[0]):
            together.append(waiting.pop(0))
        steps.append(FaultStep(rng.uniform(*pause), tuple(together)))
    return steps


def _may_join(together: Sequence[Fault], fault: Fault) -> bool:
    return not any(member.kind in ALONE for member in (*together, fault))
