"""What the owners of one node do about short disks: which writes wait, and which pass runs next.

This module is pure. Each disk's node decides about its own space (`node/disk/workspace.py`), and this node
follows its responses. A pass takes its leases in the order of the disk IDs, so passes cannot deadlock. See
docs/design/space.md.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Hashable, Iterable, Sequence
from itertools import takewhile
from typing import NamedTuple

import msgspec

from blockstore.codec.messages import SpaceOffer, SpaceState
from blockstore.config import CHUNK_BYTES_MAX
from blockstore.ids import DiskId, VolumeId
from blockstore.placement.reclaim_timers import TIMERS
from blockstore.volume.chunks.victims import ReclaimPlan

WriteKey = tuple[VolumeId, Hashable]

TRICKLE_CHUNKS_PER_SECOND = 1 / 128
"""The rate at which a node admits overdue writes without headroom, in full chunks per disk."""
TRICKLE_FREE_CHUNKS_MIN = 5 / 4
"""The part of the workspace that those writes leave to passes."""


def find_overtaken(
    waiting: Iterable[tuple[WriteKey, frozenset[bytes]]], key: WriteKey, changed: frozenset[bytes] | None
) -> list[WriteKey]:
    """Return the earlier writes to the index keys that a request changes, or to any if those are unknown.

    `waiting` holds the writes and their index keys in order of arrival. The result must be refused, because a
    write that its client has given up must not undo a later one. A client that still waits retries.
    """
    return [
        earlier
        for earlier, keys in takewhile(lambda write: write[0] != key, waiting)
        if earlier[0] == key[0] and (keys if changed is None else keys & changed)
    ]


class PendingWork:
    """Work that may free space. Writes wait for it until it has not advanced for `TIMERS.pending_max`."""

    def __init__(self, delay_seconds: float = 0.0) -> None:
        self.advanced_at = -math.inf
        self.is_awaited = False
        self._delay_seconds, self._since = delay_seconds, math.inf

    def observe(self, now: float, *, is_pending: bool) -> None:
        since = self._since = min(self._since, now) if is_pending else math.inf
        until = max(since, self.advanced_at) + TIMERS.pending_max
        self.is_awaited = since + self._delay_seconds <= now < until


class SpaceNeed(NamedTuple):
    """The disks and the bytes per disk that a write needs."""

    disks: Collection[DiskId]
    n_bytes: int
    is_refused: bool = False  # According to the heartbeats, it would fail with `NoSpace`.
    is_background: bool = False  # No client waits for it.


class ReclaimPass(msgspec.Struct):
    number: int
    plan: ReclaimPlan
    is_running: bool = False
    progress: float = 0.0


class SpacePressure:
    def __init__(self) -> None:
        self.short = frozenset[DiskId]()
        self.states: dict[DiskId, SpaceState] = {}
        self.current: ReclaimPass | None = None
        """The pass that runs or waits for its leases."""
        self.has_peers = False
        """Whether other nodes can own volumes."""
        self.takeovers = PendingWork(TIMERS.takeover_delay)
        """Volumes that are being taken over may have garbage, but cannot make plans yet."""
        self._rebalancing = PendingWork()
        self._movable = frozenset[DiskId]()
        self._heard_at: dict[DiskId, float] = {}
        self._allowances: dict[DiskId, int] = {}
        self._reclaimable = frozenset[DiskId]()
        self._planned_at = self._trickle_at = -math.inf
        self._n_passes = 0

    def set_short(self, disks: frozenset[DiskId]) -> None:
        for disk in self.short - disks:
            self.states.pop(disk, None)
            self._heard_at.pop(disk, None)
        self.short = disks

    def on_response(self, asked: Iterable[DiskId], states: Iterable[SpaceState], now: float) -> None:
        """Adopt the result of an exchange. A disk without a state is unreachable, and delays no write."""
        by_disk = {state.disk: state for state in states}
        for disk in self.short.intersection(asked):
            self._heard_at[disk] = now
            if disk in by_disk:
                self.states[disk], self._allowances[disk] = by_disk[disk], by_disk[disk].allowance_bytes
            else:
                self.states.pop(disk, None)

    # --- writes

    def is_blocked(self, disk: DiskId, since: float, full: Collection[DiskId] = ()) -> bool:
        """Return True if a write that arrived at `since` must wait for a short disk."""
        state = self.states.get(disk)
        if state is None:
            return disk not in self._heard_at
        if self._heard_at[disk] < since - TIMERS.state_fresh:
            return True
        if state.is_full != (disk in full):
            return True  # Placement and refusals follow the heartbeats, which will agree shortly.
        if state.is_full:
            return state.expects_reclaiming or disk in self._reclaimable or disk in self._movable
        return self._allowances[disk] <= 0

    def try_admit(self, need: SpaceNeed, since: float, full: frozenset[DiskId]) -> bool:
        """Charge a write and return True, unless it must wait. `full` is what the heartbeats report.

        Placement avoids full disks, so only a write that would fail waits for them. It also waits for new
        plans and responses, because its client may just have deleted something.
        """
        disks = self.short.intersection(need.disks)
        disks = disks & full if need.is_refused else disks - full
        noticed_at = since + self.has_peers * TIMERS.notice
        if need.is_refused and any(
            self._planned_at < since or self._heard_at.get(disk, noticed_at) < noticed_at for disk in disks
        ):
            return False
        if any(self.is_blocked(disk, since, full) for disk in disks):
            return False
        for disk in disks & self.states.keys():
            self._allowances[disk] -= need.n_bytes
        return True

    def try_admit_overdue(self, need: SpaceNeed, since: float, full: frozenset[DiskId], now: float) -> bool:
        """Admit a write that has waited for long, at a low rate, from the margin of the workspaces.

        A survey, or a pass that merges spans, frees nothing for many seconds. Writers then slow down instead
        of stopping. The others wait until passes have restored the margin.
        """
        if need.is_refused or need.is_background or now < max(since + TIMERS.overdue, self._trickle_at):
            return False
        for disk in self.short.intersection(need.disks) - full:
            if self.is_blocked(disk, since, full):
                state = self.states.get(disk)
                if state is None or state.is_full or self._heard_at[disk] < now - TIMERS.state_fresh:
                    return False
                if state.free_bytes - need.n_bytes < TRICKLE_FREE_CHUNKS_MIN * CHUNK_BYTES_MAX:
                    return False
        self._trickle_at = now + need.n_bytes / (TRICKLE_CHUNKS_PER_SECOND * CHUNK_BYTES_MAX)
        return True

    def find_progress(self) -> float:
        """Return when a disk last confirmed that it is being reclaimed. A stalled pass makes no offer."""
        times = (self._heard_at[disk] for disk, state in self.states.items() if state.expects_reclaiming)
        return max(times, default=-math.inf)

    # --- repairs and rebalancing

    def find_tight(self) -> frozenset[DiskId]:
        """Return the disks on which rebuilding a full fragment may make writes wait."""
        return self.short - {
            disk for disk, state in self.states.items() if state.allowance_bytes >= CHUNK_BYTES_MAX
        }

    def find_exhausted(self) -> frozenset[DiskId]:
        """Return the disks without headroom on which this node has nothing to reclaim."""
        blocked = frozenset(disk for disk, state in self.states.items() if state.allowance_bytes <= 0)
        return blocked - self._reclaimable

    def on_movable(self, disks: frozenset[DiskId], moved_at: float, now: float) -> None:
        """Adopt the exhausted disks that rebalancing can relieve, and when a fragment was last rebuilt."""
        self._rebalancing.advanced_at = moved_at
        self._rebalancing.observe(now, is_pending=bool(disks))
        self._movable = disks if self._rebalancing.is_awaited else frozenset()

    # --- passes

    def on_plans(self, plans: Sequence[ReclaimPlan], began: float) -> None:
        """Adopt the plans of all volumes, and choose the cheapest one for the tightest disk."""
        self._planned_at = began
        unreachable = self._heard_at.keys() - self.states.keys()
        plans = [plan for plan in plans if unreachable.isdisjoint(plan.leased_disks)]
        self._reclaimable = frozenset(disk for plan in plans for disk in plan.source.disks)
        current = self.current
        if current is not None and current.is_running:
            return
        needy = (
            state
            for state in self.states.values()
            if state.needs_reclaiming and state.disk in self._reclaimable
        )
        tightest = min(needy, key=lambda state: state.allowance_bytes, default=None)
        if tightest is None or not self.short <= self._heard_at.keys():
            self.current = None
            return
        best = min((plan for plan in plans if tightest.disk in plan.source.disks), key=lambda plan: plan.cost)
        if current is None or current.plan.leased_disks != best.leased_disks:
            self._n_passes += 1
        self.current = ReclaimPass(self._n_passes, best)

    def find_awaited_disk(self) -> DiskId | None:
        """Return the first disk whose lease the current pass lacks."""
        assert self.current is not None
        leased = {disk for disk, state in self.states.items() if state.lease == self.current.number}
        return min((self.current.plan.leased_disks & self.short) - leased, default=None)

    def offer_for(self, disk: DiskId, *, is_writing: bool) -> SpaceOffer:
        current = self.current
        can_reclaim = disk in self._reclaimable or (current is not None and disk in current.plan.source.disks)
        if current is not None and disk in current.plan.leased_disks:
            plan, awaited = current.plan, self.find_awaited_disk()
            if current.is_running or awaited is None or disk <= awaited:
                # A pass that holds a lease goes first, because that disk is idle while it waits.
                cost = plan.cost if disk == min(plan.leased_disks & self.short) else 0.0
                return SpaceOffer(disk, True, is_writing, current.number, cost, plan.chunks, current.progress)
        return SpaceOffer(
            disk, can_reclaim or self.takeovers.is_awaited, is_writing, can_rebalance=disk in self._movable
        )
