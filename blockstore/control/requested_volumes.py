"""The volumes that clients are waiting for, which the leader reassigns first in a failover.

A client whose owner does not respond looks up the volume at some other node, again and again. That node
reports the lookups in its heartbeats if the owner is silent for it too. The reports only affect the order of
the moves, so a lost or stale one is harmless. This module performs no I/O.
"""

from __future__ import annotations

from blockstore import config
from blockstore.ids import NodeId, VolumeId

OWNER_SILENT_SECONDS = 3 * config.HEARTBEAT_SECONDS
"""The silence of an owner from which lookups count. Followers hear each other every second heartbeat."""

REQUESTED_SECONDS = 2.0
"""How long a lookup counts. A waiting client repeats it several times in this period."""

REQUESTED_MAX = 512
"""The most volumes that one node reports. The oldest lookups are dropped first."""


class RequestedVolumes:
    """Recent lookups of volumes with a silent owner, at this node and at its peers."""

    def __init__(self) -> None:
        self._looked_up: dict[VolumeId, float] = {}  # oldest first
        self._reported: dict[NodeId, tuple[float, tuple[VolumeId, ...]]] = {}

    def on_lookup(self, volume: VolumeId, owner_silent_seconds: float, now: float) -> None:
        """Record that a client asked this node for the volume's owner."""
        if owner_silent_seconds < OWNER_SILENT_SECONDS:
            return
        self._looked_up.pop(volume, None)
        self._looked_up[volume] = now
        if len(self._looked_up) > REQUESTED_MAX:
            del self._looked_up[next(iter(self._looked_up))]

    def on_report(self, node: NodeId, volumes: tuple[VolumeId, ...], now: float) -> None:
        """Record the lookups in a peer's heartbeat."""
        self._reported[node] = now, volumes[:REQUESTED_MAX]

    def local(self, now: float) -> tuple[VolumeId, ...]:
        """Return the recent lookups at this node, for its heartbeat."""
        self._looked_up = {
            volume: when for volume, when in self._looked_up.items() if now - when < REQUESTED_SECONDS
        }
        return tuple(self._looked_up)

    def anywhere(self, now: float) -> frozenset[VolumeId]:
        """Return the recent lookups at all nodes."""
        reports = (volumes for when, volumes in self._reported.values() if now - when < REQUESTED_SECONDS)
        return frozenset(self.local(now)).union(*reports)
