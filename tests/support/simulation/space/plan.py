"""The cluster, volumes and faults of a space seed, drawn in advance."""

from __future__ import annotations

import random
from dataclasses import dataclass, field, replace
from typing import Any

from blockstore.ids import GiB, KiB, MiB
from blockstore.placement.policy import Policy
from blockstore.placement.reclaim_timers import derive_timers
from tests.support.simulation import settings
from tests.support.simulation.plan import FaultPlan, draw_plan
from tests.support.simulation.space.scale import DIVISOR

DISK_BYTES_MIN = 2 * GiB
"""The smallest disk for which the invariant holds."""
CLUSTERS = {
    (1, "replicated(1)"): 8,
    (3, "replicated(3)"): 6,
    (3, "ec(2,1)"): 4,
    (3, "replicated(2)"): 1,
    (4, "replicated(3)"): 2,
    (4, "ec(2,1)"): 1,
    (6, "ec(4,2)"): 1,
}
"""The weight of each number of nodes and policy. Large clusters take the most time."""
INLINE_SIZES, MEDIUM_SIZES, LARGE_SIZES = (4 * KiB, 128 * KiB), (128 * KiB, 8 * MiB), (8 * MiB, 48 * MiB)
SIZE_MIXES = (
    {MEDIUM_SIZES: 1},
    {(4 * MiB, 4 * MiB): 1},
    {INLINE_SIZES: 4, MEDIUM_SIZES: 4, LARGE_SIZES: 1},
    {INLINE_SIZES: 2, MEDIUM_SIZES: 1},
    {MEDIUM_SIZES: 1, LARGE_SIZES: 1},
)
"""The weights of ranges of value sizes, before scaling."""
VARIED_SETTINGS = (
    "RUNS_PER_SIZE", "BLOCK_CACHE_BYTES", "CACHED_KEYS_MAX", "VALUE_FRACTION",
    "MOVES_PER_RECORD", "LOST_AFTER_SECONDS", "BALANCE_SECONDS", "READS_BEFORE_LOCATE",
    "CHECKPOINT_JOURNAL_CHUNKS",
)  # fmt: skip
SEEDS_TO_ONE_WITH_DEVICES, DEVICES_IN = 3, 2
SEEDS_TO_TWO_WITH_SHARING, SHARING_IN, SHARING_WEIGHT = 5, (2, 4), 0.75
CHEAPER_POLICIES = {"replicated(3)": ("replicated(2)", "ec(2,1)"), "replicated(2)": ("ec(2,1)",)}
"""The policies that a bucket with copies may change to."""
CAPACITY_CHANGES = ("remove", "policy")
"""These faults would change the usable share at a time that the clients do not know."""


@dataclass(frozen=True, slots=True)
class VolumePlan:
    kind: str
    weight: float  # Its part of the live data.
    size_mix: int
    is_idle: bool  # It gets garbage while it is loaded, and then hibernates.


@dataclass(frozen=True, slots=True)
class SpacePlan:
    policy: str
    disk_bytes: tuple[int, ...]
    disk_bytes_per_second: float
    fill: float  # The live data as a fraction of the usable share.
    volumes: tuple[VolumePlan, ...]
    n_writers: int
    cancel_share: float
    has_snapshots: bool
    has_clones: bool
    n_rolling: int  # The snapshots that each volume keeps. With 0, they come and go at random.
    has_drain: bool  # The last node is emptied at the end.
    settings: dict[str, Any]
    faults: FaultPlan = field(repr=False)

    @property
    def capacity_bytes(self) -> int:
        return self.find_capacity(len(self.disk_bytes))

    def find_capacity(self, n_disks: int) -> int:
        """Return the capacity of the first disks under the policy. Each holds one fragment of a chunk."""
        policy, sizes = Policy.parse(self.policy), sorted(self.disk_bytes[:n_disks], reverse=True)
        return policy.k * min(sum(sizes[n_large:]) // (policy.n - n_large) for n_large in range(policy.n))


def draw_space_plan(seed: int) -> SpacePlan:
    rng = random.Random(f"space {seed}")
    ((n_nodes, policy),) = rng.choices(list(CLUSTERS), list(CLUSTERS.values()))
    has_devices = seed % SEEDS_TO_ONE_WITH_DEVICES == DEVICES_IN
    spread = rng.choice((1.0, 1.0, 1.4))
    weights = [rng.uniform(1, 4) for _ in range(rng.randint(1, 4))]
    faults = draw_plan(rng, n_nodes, rng.choice((4, 8, 16)))
    drawn: dict[str, Any] = {
        name: value for name, value in settings.draw(rng).items() if name in VARIED_SETTINGS
    }
    drawn["HIBERNATE_AFTER_SECONDS"] = rng.choice((0.5, 2.0))
    drawn["SESSION_IDLE_SECONDS"] = rng.choice((6.0, 120.0, 120.0))
    later = random.Random(f"more space {seed}")  # Recorded seeds depend on the draws of `rng`.
    drawn["TIMERS"] = derive_timers(later.choice((0.5, 1.0, 1.0, 1.5)), later.choice((6.0, 10.0, 10.0)))
    plan = SpacePlan(
        policy,
        disk_bytes=tuple(int(rng.uniform(1, spread) * DISK_BYTES_MIN) // DIVISOR for _ in range(n_nodes)),
        disk_bytes_per_second=rng.choice((500e6, 2e9)) / DIVISOR,
        fill=rng.choice((0.85, 0.95, 1.0, 1.0)),
        volumes=tuple(
            VolumePlan(
                "device" if has_devices and number % 3 != 2 else "bucket",
                round(weight / sum(weights), 3),
                rng.randrange(len(SIZE_MIXES)),
                is_idle=number == 1 and rng.random() < 0.5,
            )
            for number, weight in enumerate(weights)
        ),
        n_writers=rng.choice((1, 3, 8)),
        cancel_share=rng.choice((0.0, 0.02, 0.15)),
        has_snapshots=rng.random() < 0.6,
        has_clones=rng.random() < 0.5,
        n_rolling=later.choice((0, 0, 1, 1, 3, 10)),
        has_drain=n_nodes > Policy.parse(policy).n,
        settings=drawn,
        faults=replace(
            faults, faults=tuple(fault for fault in faults.faults if fault.kind not in CAPACITY_CHANGES)
        ),
    )
    return _with_sharing(plan) if seed % SEEDS_TO_TWO_WITH_SHARING in SHARING_IN else plan


def _with_sharing(plan: SpacePlan) -> SpacePlan:
    """Give most of the space to a bucket with copies, whose listings have several pages."""
    others = (
        replace(volume, weight=round(volume.weight * (1 - SHARING_WEIGHT), 3)) for volume in plan.volumes
    )
    volumes = (*others, VolumePlan("sharing", SHARING_WEIGHT, 0, is_idle=False))
    policies = plan.policy, *CHEAPER_POLICIES.get(plan.policy, ())
    has_drain = all(len(plan.disk_bytes) > Policy.parse(policy).n for policy in policies)
    return replace(plan, volumes=volumes, has_drain=has_drain, settings=plan.settings | {"PAGE_KEYS": 100})
