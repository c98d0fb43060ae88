"""An estimate of the time that is not too early even if one machine's clock is behind.

The marks of buckets rely on it. An estimate that is too late only delays expiry. The module performs no I/O.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from statistics import median_high

from blockstore.codec.files.control_record import NodeRecord
from blockstore.ids import NodeId

READING_SECONDS_MAX = 5.0
"""The age at which a reading no longer counts, because the clock may have been corrected since."""


class PeerClocks:
    """The wall clocks of the other nodes, as offsets from this node's monotonic clock."""

    def __init__(self, me: NodeId) -> None:
        self._me = me
        self._offsets: dict[NodeId, float] = {}
        self._heard_at: dict[NodeId, float] = {}
        self._relayed_offset: float | None = None

    def on_heartbeat(self, sender: NodeId, wall: float, now: float) -> None:
        """Record a peer's clock. A `wall` of 0 means that it was not reported."""
        if wall:
            self._offsets[sender], self._heard_at[sender] = wall - now, now
            self._relayed_offset = None

    def on_summary(self, estimate: float, now: float) -> None:
        """Record the estimate of a node that hears all clocks, unless that is 0."""
        if estimate:
            self._relayed_offset = estimate - now

    def read_clocks(self, now: float, wall: float) -> dict[NodeId, float]:
        """Return the time by this node's clock and by each recently heard one. `wall` moves no other."""
        recent = (node for node, heard in self._heard_at.items() if now - heard <= READING_SECONDS_MAX)
        return {node: now + self._offsets[node] for node in recent} | {self._me: wall}

    def estimate_time(self, members: Iterable[NodeRecord], now: float, wall: float) -> float | None:
        """Return the later of `wall` and the median of the machines' clocks.

        Return None if the cluster has several machines, but only the clock of this one is known.
        """
        if self._relayed_offset is not None:
            return max(wall, now + self._relayed_offset)
        latest: dict[str | NodeId, float] = {}
        for member in members:
            time = wall if member.node == self._me else now + self._offsets.get(member.node, -math.inf)
            machine = member.machine or member.node
            latest[machine] = max(time, latest.get(machine, -math.inf))
        peer_times = [time for time in latest.values() if time > -math.inf]
        return (
            max(wall, median_high(peer_times))
            if peer_times and len(peer_times) >= min(2, len(latest))
            else None
        )
