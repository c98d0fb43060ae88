"""The driver of `pressure.py`: it talks to the nodes of short disks, holds writes and starts passes.

All owners of a node share it. Its task exists only while some disk of the cluster is short of space.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import NamedTuple, Protocol

import msgspec
import trio

from blockstore.chunk.node_table import NodeTable
from blockstore.codec.messages import ExchangeSpace, SpaceOffer, SpaceState, SpaceStates
from blockstore.config import STALL_SECONDS_MAX
from blockstore.errors import BlockStoreError, Busy
from blockstore.ids import DiskId, MiB, NodeId, VolumeId
from blockstore.placement.reclaim_timers import TIMERS
from blockstore.placement.topology import Topology
from blockstore.runtime.deadlines import Attempt
from blockstore.runtime.interfaces import Address, Clock, Network, RpcResponse
from blockstore.volume.chunks.pressure import (
    SpaceNeed,
    SpacePressure,
    WriteKey,
    find_overtaken,
)
from blockstore.volume.chunks.victims import ReclaimPlan

VOLUMES_PER_STEP = 32
WAITING_WRITES_MAX, WAITING_PAYLOAD_BYTES_MAX = 4_000, 32 * MiB
"""The bytes are half of what a server accepts from one connection, so deletes still arrive."""

OnAdmitted = Callable[[BlockStoreError | None], None]


class Reclaimer(Protocol):
    """The part of a volume's owner that reclaims space."""

    async def make_plans(
        self, short: frozenset[DiskId], states: Mapping[DiskId, SpaceState]
    ) -> list[ReclaimPlan]: ...

    def request_rebalancing(self, disks: frozenset[DiskId]) -> tuple[frozenset[DiskId], float]:
        """Return those of the disks that fragments will soon leave, and when one was last rebuilt."""
        ...

    def start(self, plan: ReclaimPlan, *, needs_reserve: bool) -> None: ...

    def find_progress(self) -> tuple[float, float] | None:
        """Return the finished fraction of the running pass and when it last advanced, or None."""
        ...

    def give_up(self) -> None:
        """Stop the running pass as soon as possible, and plan no other until then."""
        ...


class _WaitingWrite(NamedTuple):
    find_need: Callable[[float], SpaceNeed]
    on_admitted: OnAdmitted
    since: float
    payload_bytes: int
    changed: frozenset[bytes]


class _PeerExchange(msgspec.Struct):
    offers: tuple[SpaceOffer, ...] = ()
    sent_at: float = -math.inf
    is_in_flight: bool = False


class SpaceCoordinator:
    def __init__(
        self,
        me: NodeId,
        clock: Clock,
        network: Network,
        nodes: NodeTable,
        full_disks: Callable[[], frozenset[DiskId]],
    ) -> None:
        self.pressure = SpacePressure()
        self._nursery: trio.Nursery | None = None
        self._count_takeovers: Callable[[], int] = int
        self.waited_seconds = 0.0
        self._slowed_wall = -math.inf  # The monotonic clock of an idle store pauses.
        self._me, self._clock, self._network, self._nodes = me, clock, network, nodes
        self._full_disks = full_disks
        self._volumes: dict[VolumeId, Reclaimer] = {}
        self._waiting: dict[WriteKey, _WaitingWrite] = {}  # In order of arrival.
        self._waiting_bytes = 0
        self._peers: dict[Address, _PeerExchange] = {}
        self._changed = trio.Event()
        self._is_running = self._is_plan_urgent = False
        self._topology: Topology | None = None
        self._plan_at = self._written_at = -math.inf

    def attach(self, nursery: trio.Nursery, count_takeovers: Callable[[], int]) -> None:
        """Run in `nursery` from now on. `count_takeovers` returns how many volumes will soon be added."""
        self._nursery, self._count_takeovers = nursery, count_takeovers
        self._start_if_needed()

    def set_short(self, disks: frozenset[DiskId]) -> None:
        """Adopt the short disks from the heartbeats."""
        if disks != self.pressure.short:
            self.pressure.set_short(disks)
            self.plan_soon()
            self._start_if_needed()

    def set_topology(self, topology: Topology) -> None:
        """Plan again if the disks have changed, because rebalancing may now relieve the full ones."""
        if topology is not self._topology:
            self._topology = topology
            self.pressure.has_peers = len({disk.node for disk in topology.disks}) > 1
            self.plan_soon()

    def _start_if_needed(self) -> None:
        nursery = self._nursery  # Without children, it has been closed.
        if self.pressure.short and not self._is_running and nursery is not None and nursery.child_tasks:
            self._is_running = True
            nursery.start_soon(self._run)

    def add(self, volume: VolumeId, reclaimer: Reclaimer) -> None:
        self._volumes[volume], self.pressure.takeovers.advanced_at = reclaimer, self._clock.now()

    def remove(self, volume: VolumeId, reclaimer: Reclaimer, error: BlockStoreError) -> None:
        """Forget a volume whose owner has stopped, and fail its waiting writes."""
        if self._volumes.get(volume) is reclaimer:
            del self._volumes[volume]
        for key in [key for key in self._waiting if key[0] == volume]:
            self._end_wait(key, error)

    def plan_soon(self) -> None:
        self._plan_at = -math.inf
        self._changed.set()

    def on_committed(self) -> None:
        """Plan shortly if writes are being refused, because the change may have made garbage."""
        if any(state.is_full and not state.expects_reclaiming for state in self.pressure.states.values()):
            self._plan_at = min(self._plan_at, self._clock.now() + TIMERS.urgent_exchange)
            self._is_plan_urgent = True
            self._changed.set()

    # --- writes

    def hold(
        self,
        key: WriteKey,
        find_need: Callable[[float], SpaceNeed],
        on_admitted: OnAdmitted,
        payload_bytes: int = 0,
        changed: frozenset[bytes] = frozenset(),
    ) -> bool:
        """Return False if a write may proceed now. Otherwise `on_admitted` gets None or an error later.

        `find_need` takes the time of the write's arrival. A repeated write keeps its place in the queue.
        `changed` holds its index keys.
        """
        now = self._note_writing()
        if (earlier := self._waiting.get(key)) is not None:
            self._waiting[key] = earlier._replace(on_admitted=on_admitted)
            earlier.on_admitted(reclaiming_error())
            return True
        need = find_need(now)
        if self.pressure.try_admit(need, now, self._full_disks()):
            self.overtake(key, changed)
            return False
        if len(self._waiting) >= WAITING_WRITES_MAX or self._waiting_bytes >= WAITING_PAYLOAD_BYTES_MAX:
            on_admitted(reclaiming_error())
            return True
        if need.is_refused:
            self._plan_at = min(self._plan_at, now + TIMERS.urgent_exchange)
        if not self._waiting:
            self._changed.set()
        self._waiting[key] = _WaitingWrite(find_need, on_admitted, now, payload_bytes, changed)
        self._waiting_bytes += payload_bytes
        return True

    def overtake(self, key: WriteKey, changed: frozenset[bytes] | None) -> None:
        """Refuse the waiting writes that could undo a request which proceeds now."""
        waiting = ((earlier, write.changed) for earlier, write in self._waiting.items())
        for earlier in find_overtaken(waiting, key, changed):
            self._end_wait(earlier, reclaiming_error())

    @property
    def is_slowed(self) -> bool:
        """Whether writes have recently waited for reclaiming, and not just for a disk's response."""
        return abs(self._clock.wall() - self._slowed_wall) < TIMERS.slowed

    def is_holding(self, key: WriteKey) -> bool:
        return key in self._waiting

    def is_reclaiming(self, disks: Iterable[DiskId]) -> bool:
        """Return True if one of the disks needs its workspace, so that other packing must pause."""
        if not self.pressure.short:
            return False
        self._note_writing()
        states = filter(None, map(self.pressure.states.get, disks))
        return any(state.needs_reclaiming and state.expects_reclaiming for state in states)

    def _note_writing(self) -> float:
        now = self._clock.now()
        if now - self._written_at > TIMERS.state_fresh:
            self._changed.set()
        self._written_at = now
        return now

    def _admit_waiting(self) -> None:
        now, full = self._clock.now(), self._full_disks()
        for key, write in list(self._waiting.items()):
            claim = write.find_need(write.since), write.since, full
            if self.pressure.try_admit(*claim) or self.pressure.try_admit_overdue(*claim, now):
                self.overtake(key, write.changed)
                self._end_wait(key, None)
            elif now - write.since > TIMERS.write_wait_max:
                self._end_wait(key, reclaiming_error())
        states = self.pressure.states.values()
        if self._waiting and any(state.allowance_bytes <= 0 and state.expects_reclaiming for state in states):
            self._slowed_wall = self._clock.wall()

    def _end_wait(self, key: WriteKey, error: BlockStoreError | None) -> None:
        write = self._waiting.pop(key)
        self._waiting_bytes -= write.payload_bytes
        self.waited_seconds += self._clock.now() - write.since
        write.on_admitted(error)

    # --- passes and exchanges

    async def _run(self) -> None:
        while self.pressure.short or self.pressure.current or self._waiting:
            self._changed = trio.Event()
            self._follow_pass()
            if self._clock.now() >= self._plan_at:
                await self._plan()
            self._start_pass()
            self._admit_waiting()
            interval = self._exchange()
            if self._is_plan_urgent:
                interval = min(interval, TIMERS.urgent_exchange)
            with trio.move_on_after(interval):
                await self._changed.wait()
        self._is_running = False

    async def _plan(self) -> None:
        began, plans = self._clock.now(), list[ReclaimPlan]()
        self._plan_at, self._is_plan_urgent = began + TIMERS.replan, False
        self.pressure.takeovers.observe(began, is_pending=self._count_takeovers() > 0)
        for n_asked, volume in enumerate(list(self._volumes), 1):
            if volume in self._volumes:
                plans += await self._volumes[volume].make_plans(self.pressure.short, self.pressure.states)
            if not n_asked % VOLUMES_PER_STEP:
                await trio.lowlevel.checkpoint()
        self.pressure.on_plans(plans, began)
        await self._request_rebalancing()

    async def _request_rebalancing(self) -> None:
        exhausted, movable, moved_at = self.pressure.find_exhausted(), frozenset[DiskId](), -math.inf
        for n_asked, volume in enumerate(list(self._volumes) if exhausted else (), 1):
            if volume in self._volumes:
                disks, at = self._volumes[volume].request_rebalancing(exhausted)
                movable, moved_at = movable | disks, max(moved_at, at)
            if not n_asked % VOLUMES_PER_STEP:
                await trio.lowlevel.checkpoint()
        self.pressure.on_movable(movable, moved_at, self._clock.now())

    def _start_pass(self) -> None:
        current = self.pressure.current
        if current is not None and not current.is_running and self.pressure.find_awaited_disk() is None:
            current.is_running = True
            if (reclaimer := self._volumes.get(current.plan.chunks[0].volume)) is not None:
                reclaimer.start(current.plan, needs_reserve=current.plan.needs_reserve(self.pressure.states))

    def _follow_pass(self) -> None:
        """Note the progress of the running pass, and release its leases if it has ended or stalled."""
        current = self.pressure.current
        if current is None or not current.is_running:
            return
        reclaimer = self._volumes.get(current.plan.chunks[0].volume)
        if reclaimer is not None and (progress := reclaimer.find_progress()) is not None:
            current.progress, moved_at = progress
            if self._clock.now() - moved_at < STALL_SECONDS_MAX:
                return
            reclaimer.give_up()
        self.pressure.current, self._plan_at = None, -math.inf

    def _exchange(self) -> float:
        """Send the exchanges that are due, and return the interval between them."""
        now, pressure = self._clock.now(), self.pressure
        is_writing = bool(self._waiting) or now - self._written_at <= TIMERS.state_fresh
        by_address: dict[Address, list[SpaceOffer]] = {}
        for disk in sorted(pressure.short):
            if (address := self._nodes.address_of_disk(disk)) is None:
                pressure.on_response((disk,), (), now)
            else:
                by_address.setdefault(address, []).append(pressure.offer_for(disk, is_writing=is_writing))
        interval = TIMERS.state_fresh / 2 if is_writing else TIMERS.idle_exchange
        if self._waiting or pressure.current:
            interval = TIMERS.urgent_exchange * max(1, len(by_address) / 4)
        self._peers = {address: self._peers.get(address) or _PeerExchange() for address in by_address}
        for address, offers in by_address.items():
            peer = self._peers[address]
            # Without a fresh state, a plan that does not fit would never be reconsidered.
            is_due = now - peer.sent_at >= 0.9 * interval and bool(
                self._volumes or self._waiting or pressure.takeovers.is_awaited
            )
            if not peer.is_in_flight and (is_due or _terms_of(offers) != _terms_of(peer.offers)):
                peer.offers, peer.sent_at, peer.is_in_flight = tuple(offers), now, True
                attempt = Attempt(now, math.inf, TIMERS.exchange_max, TIMERS.exchange_max)
                message = ExchangeSpace(self._me, peer.offers)
                self._network.channel(address).post(message, (), attempt, partial(self._on_response, peer))
        return interval

    def _on_response(self, peer: _PeerExchange, outcome: RpcResponse | BlockStoreError) -> None:
        states: tuple[SpaceState, ...] = ()
        if isinstance(outcome, RpcResponse):
            outcome.payload.release()
            states = outcome.message.states if isinstance(outcome.message, SpaceStates) else ()
        for state in states:
            known = self.pressure.states.get(state.disk)
            if known is None or known.needs_reclaiming != state.needs_reclaiming:
                self.plan_soon()
        peer.is_in_flight = False
        self.pressure.on_response((offer.disk for offer in peer.offers), states, self._clock.now())
        self._changed.set()


def _terms_of(offers: Iterable[SpaceOffer]) -> list[tuple[DiskId, bool, bool, int]]:
    """Return the fields whose changes are sent immediately."""
    return [(offer.disk, offer.can_reclaim, offer.can_rebalance, offer.lease) for offer in offers]


def reclaiming_error() -> Busy:
    return Busy("the store is reclaiming space")
