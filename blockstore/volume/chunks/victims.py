"""The choice of the chunks that a volume reclaims when disks are short of space. This module is pure.

The emptiest chunks go first (greedy cleaning: Rosenblum and Ousterhout, "The Design and Implementation of a
Log-Structured File System", 1992). Their values stay on the same disks if possible, so that each disk gets
its workspace back. A plan only proposes work: the owner's usual rules decide which chunks are dropped.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Collection, Mapping, Sequence
from enum import Enum, auto
from typing import NamedTuple

from blockstore.codec.messages import Placement, SpaceState
from blockstore.config import CHUNK_BYTES_MAX
from blockstore.ids import ChunkId, DiskId
from blockstore.placement.policy import Policy
from blockstore.placement.reclaim_timers import TIMERS
from blockstore.volume.chunks.disk_selection import NO_DISK
from blockstore.volume.chunks.entry import ChunkEntry

LIVE_SHARE_MAX = 15 / 16
"""Fuller chunks are never emptied, which limits the write amplification to 16."""
GAIN_SHARE_MIN, GAIN_SHARE_ENOUGH = 1 / 64, 1 / 8
"""The fraction of a full chunk that a pass must free, and that beyond which it takes no further victim."""
VICTIM_SHARE = 1 / 128
"""The fixed cost of a victim, as a fraction of a full chunk. Tiny chunks thus do not displace useful ones."""
MERGE_WEIGHT = 6
"""How much more a merged byte counts than a freed one. A block that is moved must still be merged later."""
UNPIN_SHARE = 1 / 16
"""Sealing a chunk or writing a checkpoint counts like copying this fraction of a full chunk."""
YIELD_COST = 3 / 4
"""Undoable commands give way before chunks are emptied that are fuller than this."""
RUN_VICTIMS_MAX = 64
"""The chunks that the offer of a merge names. It frees the others too."""
FAILED_PASSES_MAX = 8
"""After this many failures in a row, the volume pauses its offers."""


class ReclaimStep(Enum):
    DELETE = auto()
    MOVE = auto()
    UNPIN = auto()  # The chunks are open or part of the journal. A later pass can reclaim them.
    SURVEY = auto()  # A scan of the keys may find garbage that the chunk table does not show.
    MERGE = auto()  # The chunks hold runs, which are merged into one.
    WAIT = auto()  # The view of a listing keeps deleted data, and expires unless a reader renews it.
    YIELD = auto()  # The oldest undoable commands give way.


class Victim(NamedTuple):
    """A chunk that is worth emptying. The sizes are per fragment."""

    cost: float  # Bytes written per byte freed, on all disks together.
    chunk: ChunkId
    step: ReclaimStep
    freed_bytes: int
    written_bytes: int
    deferred_bytes: int = 0  # What merging its spans turns into garbage in other chunks.

    @property
    def is_deferred(self) -> bool:
        """Whether most of the gain needs later passes, so that waiting writes hardly advance."""
        return self.deferred_bytes > max(0, self.freed_bytes - self.written_bytes)


class ReclaimPlan(NamedTuple):
    cost: float
    step: ReclaimStep
    chunks: tuple[ChunkId, ...]
    source: Placement
    target: Placement
    written_bytes: int
    is_deferred: bool = False

    @property
    def leased_disks(self) -> frozenset[DiskId]:
        """The disks whose workspace the pass needs if they are short."""
        is_writing = self.step in (ReclaimStep.MOVE, ReclaimStep.MERGE)
        return frozenset(self.source.disks + self.target.disks if is_writing else ())

    def needs_reserve(self, states: Mapping[DiskId, SpaceState]) -> bool:
        return any(
            self.written_bytes > states[disk].free_bytes for disk in self.target.disks if disk in states
        )


class FailedVictims:
    """The chunks that passes could not reclaim, and the pause after a series of such passes."""

    def __init__(self) -> None:
        self.skipped_until: dict[ChunkId, float] = {}
        """The chunks to skip. An entry counts until `expire` removes it."""
        self._n_failures = 0
        self._paused_until = -math.inf

    def is_paused(self, now: float) -> bool:
        """Return True if the volume must make no offer."""
        return now < self._paused_until

    def expire(self, now: float) -> None:
        """Allow another attempt for the chunks that have been skipped long enough."""
        self.skipped_until = {chunk: until for chunk, until in self.skipped_until.items() if until > now}

    def on_pass_ended(
        self, plan: ReclaimPlan, now: float, remaining: Mapping[Placement, list[Victim]]
    ) -> None:
        """Skip those of the pass's `remaining` victims that still need the same step."""
        failed = [
            victim.chunk for victims in remaining.values() for victim in victims if victim.step is plan.step
        ]
        self.skipped_until |= dict.fromkeys(failed, now + TIMERS.failed_victim)
        self._n_failures = self._n_failures + 1 if len(failed) == len(plan.chunks) else 0
        if self._n_failures == FAILED_PASSES_MAX:
            self._n_failures, self._paused_until = 0, now + TIMERS.failed_passes


def assess(
    chunk: ChunkId,
    entry: ChunkEntry,
    policy: Policy,
    padding_bytes: int,
    *,
    is_pinned: bool,
    merge_gain_bytes: int = 0,
    clone_bytes: int = 0,
    record_bytes: int = 0,
) -> Victim | None:
    """Return the chunk as a victim, or None.

    Padding counts as live, because a pass would write it again. `clone_bytes` is what clones would have to
    copy out of the chunk. `record_bytes` is the length of the open journal chunk, whose entry
    shows only where its last value ends.
    """
    freed = max(entry.data_bytes // entry.placement.k, record_bytes)
    kept_bytes = entry.distinct_bytes + clone_bytes
    written = -(-(kept_bytes + padding_bytes) // policy.k) if kept_bytes else 0
    ratio = policy.n / len(entry.placement.disks)
    deferred = min(merge_gain_bytes // entry.placement.k, written)
    if written * ratio >= LIVE_SHARE_MAX * (freed + deferred):
        return None
    step = ReclaimStep.UNPIN if is_pinned else ReclaimStep.MOVE if written else ReclaimStep.DELETE
    effort = written + (UNPIN_SHARE if is_pinned else VICTIM_SHARE) * CHUNK_BYTES_MAX / policy.k
    return Victim(effort * ratio / (freed + MERGE_WEIGHT * deferred), chunk, step, freed, written, deferred)


def choose_shortlist(victims: Sequence[Victim], n_max: int) -> list[Victim]:
    """Return the `n_max` cheapest deferred victims and as many others, in order."""
    deferred = heapq.nsmallest(n_max, (victim for victim in victims if victim.is_deferred))
    return sorted(deferred + heapq.nsmallest(n_max, (victim for victim in victims if not victim.is_deferred)))


def choose_target(
    source: Placement,
    policy: Policy,
    groups: Sequence[tuple[DiskId, ...]],
    usable: frozenset[DiskId],
    unhealthy: Collection[DiskId],
) -> Placement | None:
    """Return the most redundant placement that is closest to `source`, or None without a write set."""
    healthy, own = usable.difference(unhealthy), usable.intersection(source.disks)
    if (source.k, source.m) == (policy.k, policy.m):
        if healthy.issuperset(source.disks):
            return source
        groups = (source.disks, *groups)
    best = max(
        groups,
        key=lambda group: [len(disks.intersection(group)) for disks in (usable, healthy, own)],
        default=(),
    )
    if len(usable.intersection(best)) < policy.min_write:
        return None
    return Placement(policy.k, policy.m, tuple(disk if disk in usable else NO_DISK for disk in best))


def plan_pass(
    victims: Sequence[Victim], source: Placement, target: Placement, states: Mapping[DiskId, SpaceState]
) -> ReclaimPlan | None:
    """Return the cheapest pass over chunks of one placement that fits the disks and is worthwhile."""
    plans: list[ReclaimPlan] = []
    for step in ReclaimStep:
        chosen: list[Victim] = []
        freed = written = deferred = 0
        gain = 0.0
        for victim in sorted(victim for victim in victims if victim.step is step):
            if victim.written_bytes:
                is_large = freed + victim.freed_bytes > CHUNK_BYTES_MAX
                if gain >= (GAIN_SHARE_MIN if is_large else GAIN_SHARE_ENOUGH):
                    break
                if not _fits(
                    source, freed + victim.freed_bytes, target, written + victim.written_bytes, states
                ):
                    continue
            chosen.append(victim)
            freed, written = freed + victim.freed_bytes, written + victim.written_bytes
            deferred += victim.deferred_bytes
            gain = (
                (freed + deferred - written * len(target.disks) / len(source.disks))
                * source.k
                / CHUNK_BYTES_MAX
            )
        if gain >= GAIN_SHARE_MIN:
            cost = sum(victim.cost * victim.freed_bytes for victim in chosen) / freed
            plans.append(
                ReclaimPlan(
                    cost,
                    step,
                    tuple(each.chunk for each in chosen),
                    source,
                    target,
                    written,
                    deferred > max(0, freed - written),
                )
            )
    return min(plans, key=lambda plan: plan.cost, default=None)


def plan_run_merge(
    sizes: Mapping[ChunkId, int],
    n_run_bytes: int,
    merged_bytes: int,
    source: Placement,
    target: Placement,
    states: Mapping[DiskId, SpaceState],
) -> ReclaimPlan | None:
    """Return the pass that merges all runs, if its output fits the disks and is worthwhile.

    `sizes` has the chunks of runs on `source`, and `n_run_bytes` is the total on all placements.
    """
    gain = n_run_bytes - merged_bytes
    if gain < max(GAIN_SHARE_MIN * CHUNK_BYTES_MAX, GAIN_SHARE_ENOUGH * n_run_bytes):
        return None
    if not _fits(source, sum(sizes.values()), target, merged_bytes, states):
        return None
    cost = (merged_bytes + UNPIN_SHARE * CHUNK_BYTES_MAX) / n_run_bytes
    chunks = tuple(heapq.nlargest(RUN_VICTIMS_MAX, sizes, key=sizes.__getitem__))
    return ReclaimPlan(cost, ReclaimStep.MERGE, chunks, source, target, merged_bytes)


def plan_survey(chunk: ChunkId, placement: Placement) -> ReclaimPlan:
    """Return the pass that a volume offers when it knows no victim. It costs more than any useful move."""
    return ReclaimPlan(1.0, ReclaimStep.SURVEY, (chunk,), placement, placement, 0)


def plan_yield(chunk: ChunkId, placement: Placement, *, has_garbage: bool) -> ReclaimPlan:
    """Return the pass that frees what undo keeps. Only closed commands give way before cheap moves."""
    cost = 0.0 if has_garbage else YIELD_COST
    return ReclaimPlan(cost, ReclaimStep.YIELD, (chunk,), placement, placement, 0)


def plan_wait(chunk: ChunkId, placement: Placement) -> ReclaimPlan:
    """Return the pass that keeps writes waiting for a view. Every other pass goes first."""
    return ReclaimPlan(2.0, ReclaimStep.WAIT, (chunk,), placement, placement, 0)


class ViewWait:
    """Whether writes wait for the views that keep garbage. They do not wait for a listing that advances."""

    def __init__(self) -> None:
        self._since = math.inf

    def observe(self, renewed_at: float | None, now: float) -> bool:
        """Return True if writes wait, given the oldest renewal among those views."""
        self._since = math.inf if renewed_at is None else min(self._since, now)
        return renewed_at is not None and (renewed_at <= self._since or now - renewed_at > TIMERS.slowed)


def find_missing_room(state: SpaceState, written_bytes: int) -> int:
    """Return how many further bytes a disk needs for a pass that writes this much, or 0."""
    return max(0, written_bytes + CHUNK_BYTES_MAX // 32 - state.free_bytes - state.reserve_bytes)


def _fits(
    source: Placement, freed: int, target: Placement, written: int, states: Mapping[DiskId, SpaceState]
) -> bool:
    """Return True if the pass can finish, and leaves each disk that loses space able to empty a chunk."""
    for state in filter(None, map(states.get, target.disks)):
        lost = written - (freed if state.disk in source.disks else 0)
        if find_missing_room(state, written):
            return False
        if lost > 0 and state.free_bytes - lost < CHUNK_BYTES_MAX // target.k:
            return False
    return True
