"""Spreading volume ownership evenly after a node returns or joins.

Each node plans only the handovers of its own volumes, because an owner must stop before its successor is
assigned. All nodes see the same counts, so they agree on who gives and who receives without a coordinator. A
stale view can make a node receive a few volumes too many, but never affects safety.

These rules prevent needless moves:

1. Balancing starts only when the counts differ by more than a tolerance, and then runs until they are even.
2. Nothing moves until the set of eligible nodes has been stable for a while, which takes longer after each
   further failure of the same node. Nothing moves during a failover, a drain's handover or an upgrade.
3. Idle volumes move first. Busy ones move one at a time, and not soon after they arrived.
4. A volume stays if owner affinity would bring it back, or if it came back once.

This module performs no I/O.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from enum import Enum, auto
from itertools import islice

from blockstore.codec.files.control_record import VolumeRecord
from blockstore.control.assignment import OwnerChange
from blockstore.control.health.observation import ClusterObservation, report_of
from blockstore.control.state.views import Views
from blockstore.ids import NodeId, VolumeId

SPREAD_VOLUMES_MAX = 4
SPREAD_SHARE_MAX = 0.1
"""The tolerated difference between two nodes is the larger of this count and this share of the mean."""

OWNERS_STABLE_SECONDS = 30.0
"""How long the eligible nodes must be unchanged. A rolling restart stops the next node sooner than this."""

FLAP_DOUBLINGS_MAX = 5
FLAP_MEMORY_SECONDS = 3_600.0
"""Each failure of a node within this time of its previous one doubles the wait after its return."""

HANDOVERS_MAX = 32
"""Volumes that may be on their way to one node, including those that it has yet to take over."""

BUSY_HANDOVER_SECONDS = 2.0
"""The pause between handovers of busy volumes from one node. Each briefly delays the volume's clients."""

BUSY_RESIDENCE_SECONDS = 600.0
"""How long a volume that came from another node stays while it is busy."""


class Activity(Enum):
    """The state of an owned volume, as far as it affects a handover."""

    IDLE = auto()
    BUSY = auto()
    CHANGING = auto()  # It is being taken over or handed over, and will soon be idle or busy.
    PINNED = auto()  # It must stay, for example because most of its data is on this node.


class NodeStability:
    """Tracks changes of the eligible nodes, and backs off from nodes that keep failing."""

    def __init__(self) -> None:
        self.stable_at = float("inf")
        """The time from which the current nodes count as stable."""
        self._incarnations: Mapping[NodeId, int] = {}
        self._failures: dict[NodeId, tuple[int, float]] = {}  # recent failures, and the time of the last

    def update(self, incarnations: Mapping[NodeId, int], now: float) -> bool:
        """Record the eligible nodes with their incarnations. Return True if they have changed."""
        previous, self._incarnations = self._incarnations, incarnations
        if incarnations == previous:
            return False
        self._failures = {
            node: failures
            for node, failures in self._failures.items()
            if now - failures[1] < FLAP_MEMORY_SECONDS
        }
        for node, _ in previous.items() - incarnations.items():
            self._failures[node] = self._failures.get(node, (0, now))[0] + 1, now
        returned = [node for node, _ in incarnations.items() - previous.items() if node in self._failures]
        n_doublings = max((self._failures[node][0] - 1 for node in returned), default=0)
        stable_at = now + OWNERS_STABLE_SECONDS * 2 ** min(n_doublings, FLAP_DOUBLINGS_MAX)
        self.stable_at = max(self.stable_at, stable_at) if previous else stable_at
        return True


class OwnerBalancer:
    """Decides which volumes this node hands over to less loaded nodes."""

    def __init__(self, me: NodeId) -> None:
        self._me = me
        self._stability = NodeStability()
        self._load: dict[NodeId, int] = {}  # volumes per eligible node
        self._is_uneven = False
        self._next_busy_at = float("-inf")
        self._records: tuple[VolumeRecord, ...] = ()  # the owned volumes at the last `observe`
        self._last_volume = 0  # the highest ID that existed then
        self._arrived: dict[VolumeId, float] = {}  # each owned volume, and when another node passed it on
        self._given: set[VolumeId] = set()  # handed over since the nodes last changed
        self._returned: set[VolumeId] = set()

    def observe(self, views: Views, eligible: Collection[NodeId], now: float) -> bool:
        """Record the cluster's current state. Return True if `plan` should be called now."""
        nodes = [node for node in views.nodes() if node.node in eligible and node.state == "active"]
        if self._stability.update({node.node: node.incarnation for node in nodes}, now):
            self._given.clear()
        self._track_arrivals(views, now)
        counts = views.owner_counts()
        self._load = load = {node.node: counts[node.node] for node in nodes}
        if self._me not in load:
            return False
        tolerance = max(SPREAD_VOLUMES_MAX, SPREAD_SHARE_MAX * counts.total() / len(load))
        self._is_uneven |= max(load.values()) - min(load.values()) > tolerance
        if now < self._stability.stable_at or counts.keys() - load.keys():
            return False
        self._is_uneven &= self._me in _donors(load)
        return self._is_uneven

    def plan(
        self,
        views: Views,
        observed: ClusterObservation,
        activity: Callable[[VolumeId], Activity],
        now: float,
    ) -> tuple[OwnerChange, ...]:
        """Return the next handovers. Call this only directly after `observe` has returned True."""
        if _is_upgrading(views, observed):
            return ()
        receivers = list(self._receivers(observed))
        volumes = self._choose_volumes(activity, len(receivers), now) if receivers else []
        moves: list[OwnerChange] = []
        for volume, receiver in zip(volumes, receivers, strict=False):
            record = views.volume(volume)
            assert record is not None
            moves.append(OwnerChange(volume, self._me, receiver, record.epoch + 1))
        self._given.update(volumes)
        return tuple(moves)

    def _track_arrivals(self, views: Views, now: float) -> None:
        """Update the owned volumes, noting which came from other nodes and which of those came back."""
        records = views.volumes_of(self._me)
        if records is not self._records:
            self._records, owned = records, {record.volume for record in records}
            for volume in self._arrived.keys() - owned:
                del self._arrived[volume]
            arrivals = owned - self._arrived.keys()
            for volume in sorted(arrivals):
                self._arrived[volume] = now if volume <= self._last_volume else float("-inf")
            self._returned = (self._returned & owned) | (arrivals & self._given)
            self._given &= views.volume_ids()
        self._last_volume = views.next_id("volume") - 1

    def _receivers(self, observed: ClusterObservation) -> Iterator[NodeId]:
        """Yield the receiver of each volume that this node may hand over in this round.

        The donors share each receiver's capacity, so that they do not overfill it when they act concurrently.
        """
        load, donors = dict(self._load), _donors(self._load)
        total, rank = sum(load.values()), donors.index(self._me)
        room: Counter[NodeId] = Counter()
        for node, n_owned in load.items():
            report = report_of(observed, node)
            if not (report.full or report.suspect or report.restored_disks):
                n_missing = -(-total // len(load)) - n_owned
                n_starting = max(0, n_owned - observed.second_hand.get(node, len(report.serving)))
                n_free = max(0, min(n_missing, HANDOVERS_MAX - n_starting))
                room[node] = n_free // len(donors) + (rank < n_free % len(donors))
        for _ in range(HANDOVERS_MAX):
            receiver = min(+room, key=lambda node: (load[node], node), default=None)
            if receiver is None or load[self._me] * len(load) <= total or load[self._me] - load[receiver] < 2:
                return
            room[receiver] -= 1
            load[receiver] += 1
            load[self._me] -= 1
            yield receiver

    def _choose_volumes(
        self, activity: Callable[[VolumeId], Activity], n_volumes: int, now: float
    ) -> list[VolumeId]:
        """Return up to `n_volumes` idle volumes or, if this node has none and expects none, a busy one."""
        candidates = [volume for volume in reversed(self._arrived) if volume not in self._returned]
        idle = list(islice((volume for volume in candidates if activity(volume) is Activity.IDLE), n_volumes))
        if idle or now < self._next_busy_at:
            return idle
        states = {volume: activity(volume) for volume in candidates}
        if Activity.CHANGING in states.values():
            return []
        for volume, state in states.items():
            if state is Activity.BUSY and now - self._arrived[volume] >= BUSY_RESIDENCE_SECONDS:
                self._next_busy_at = now + BUSY_HANDOVER_SECONDS
                return [volume]
        self._is_uneven = False
        return []


def _donors(load: Mapping[NodeId, int]) -> list[NodeId]:
    """Return the nodes above the mean that own at least two volumes more than another, the fullest first."""
    total, least = sum(load.values()), min(load.values())
    donors = (node for node, n_owned in load.items() if n_owned * len(load) > total and n_owned - least > 1)
    return sorted(donors, key=lambda node: (-load[node], node))


def _is_upgrading(views: Views, observed: ClusterObservation) -> bool:
    """Return True if the live nodes run different releases, because more of them are about to restart."""
    live = (node for node in views.nodes() if node.node in observed.live)
    return len({(node.level, observed.release_of(node.node)) for node in live}) > 1
