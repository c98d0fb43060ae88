"""The workspace of a disk: the free space that only reclaiming may use, and its lease.

This module is pure. Emptying a chunk writes its live values before it frees anything, so two half-finished
passes could block each other. One pass at a time therefore leases the workspace. Its victims count as free in
proportion to its progress, which lets writers use their garbage in advance. The pass and those writers
together need no more than the size of the victims.

Nothing here is durable, and no data depends on it. See docs/design/space.md.
"""

from __future__ import annotations

import math
from enum import Enum, auto
from typing import NamedTuple

from blockstore.codec.messages import SpaceOffer, SpaceState
from blockstore.config import CHUNK_BYTES_MAX
from blockstore.ids import NodeId
from blockstore.node.disk.allocation import LARGE_STEP_BYTES
from blockstore.placement.reclaim_timers import TIMERS
from blockstore.placement.reserves import band_bytes, workspace_bytes


class SpaceUse(Enum):
    """The kind of writer of a fragment."""

    OWNER = auto()
    CLIENT = auto()
    REPAIR = auto()


class Verdict(Enum):
    ALLOWED = auto()
    LATER = auto()
    NO_SPACE = auto()


class MeasuredSpace(NamedTuple):
    capacity: int
    free: int  # The bytes above the reserve and one large step. Without any, the disk is full.
    reserve: int = 0  # The further bytes that vital fragments can get.
    promised: int = 0  # The victims' share of the running pass, and what the file system is about to free.

    @property
    def headroom(self) -> int:
        return self.free + self.promised - workspace_bytes(self.capacity)


class WorkspaceArbiter:
    def __init__(self) -> None:
        self.is_short = False
        self._offers: dict[NodeId, tuple[SpaceOffer, float]] = {}
        self._holder: NodeId | None = None
        self._grace_until = self._demand_since = self._demand_until = -math.inf

    def observe(self, space: MeasuredSpace, now: float) -> None:
        """Update `is_short`. Its margin covers what is written before the owners hear of it."""
        was_short = self.is_short
        self.is_short = space.headroom < band_bytes(space.capacity) + (2 + was_short) * CHUNK_BYTES_MAX
        if self.is_short and not was_short:
            self._grace_until = now + TIMERS.offer_grace

    def on_deleting(self, now: float) -> None:
        """Let writes wait, because fragments of a deleted volume are about to be removed."""
        self._grace_until = now + TIMERS.offer_grace

    def on_offer(self, node: NodeId, offer: SpaceOffer, now: float) -> None:
        """Replace a node's offer, and lease the workspace to it if that is free and its pass is the best."""
        previous = self._recent(now, TIMERS.offer).get(node)
        if previous is not None and previous.can_reclaim:
            self._grace_until = now + TIMERS.offer_grace
        running = self.find_pass(now)
        if running is None or (self._holder == node and running.lease != offer.lease):
            self._holder = None
        self._offers[node] = offer, now
        if self._holder is None and offer.lease:
            contenders = self._recent(now, TIMERS.contender).values()
            if not any(other.lease and other.cost < offer.cost for other in contenders):
                self._holder = node

    def find_pass(self, now: float) -> SpaceOffer | None:
        """Return the offer that holds the lease."""
        return None if self._holder is None else self._recent(now, TIMERS.offer).get(self._holder)

    def expects_reclaiming(self, now: float) -> bool:
        offers = self._recent(now, TIMERS.offer).values()
        return now < self._grace_until or any(offer.can_reclaim for offer in offers)

    def is_full(self, space: MeasuredSpace, now: float) -> bool:
        return space.free < 0 or (space.headroom <= 0 and not self.expects_reclaiming(now))

    def judge(self, n_bytes: int, use: SpaceUse, space: MeasuredSpace, now: float) -> Verdict:
        """Decide whether a fragment that is not vital may grow. Owners pace their own writes."""
        must_yield = use is SpaceUse.REPAIR and self._is_writers_turn(now) and self.expects_reclaiming(now)
        if n_bytes <= space.headroom + (-LARGE_STEP_BYTES if must_yield else LARGE_STEP_BYTES):
            return Verdict.ALLOWED
        if not self.expects_reclaiming(now):
            return Verdict.NO_SPACE
        if use is SpaceUse.REPAIR:
            if now >= self._demand_until:
                self._demand_since = now
            self._demand_until = now + TIMERS.repair_demand
        return Verdict.ALLOWED if use is SpaceUse.OWNER else Verdict.LATER

    def state_for(self, node: NodeId, space: MeasuredSpace, now: float) -> SpaceState:
        """Return the response to the offer that the node has just made."""
        offer, headroom, is_expected = self._offers[node][0], space.headroom, self.expects_reclaiming(now)
        if is_expected and now < self._demand_until and not self._is_writers_turn(now):
            headroom -= CHUNK_BYTES_MAX
        n_writers = sum(other.is_writing for other in self._recent(now, TIMERS.contender).values())
        is_full = self.is_full(space, now)
        if is_full:  # New chunks still avoid the disk, but a write that needs it waits.
            is_expected |= any(other.can_rebalance for other in self._recent(now, TIMERS.offer).values())
        return SpaceState(
            offer.disk,
            allowance_bytes=-(-headroom // max(1, n_writers)),
            free_bytes=space.free + space.promised,
            reserve_bytes=space.reserve,
            is_full=is_full,
            needs_reclaiming=headroom < band_bytes(space.capacity),
            expects_reclaiming=is_expected,
            lease=offer.lease if self._holder == node else 0,
        )

    def _is_writers_turn(self, now: float) -> bool:
        return (
            now < self._demand_until
            and (now - self._demand_since) // TIMERS.turn % 2 == 1
            and any(offer.is_writing for offer in self._recent(now, TIMERS.contender).values())
        )

    def _recent(self, now: float, seconds: float) -> dict[NodeId, SpaceOffer]:
        return {node: offer for node, (offer, at) in self._offers.items() if now - at < seconds}
