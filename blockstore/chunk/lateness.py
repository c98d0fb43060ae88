"""The rule by which journal and data writers give up on a member of a chunk. This module is pure.

Ending a chunk sends its unacknowledged appends again. That helps only if one member is at fault, so a member
is judged against those that have acknowledged the same append. If all are slow, the writer waits until the
calls themselves expire. A nearer member is no measure for a farther one, because it does not use the link.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from blockstore.chunk.writer import ChunkWriter
from blockstore.config import MEMBER_LATE_SECONDS, STALL_SECONDS_MAX
from blockstore.ids import DiskId

LAG_FACTOR = 4
"""A node lags if it takes this many times as long as the others. TCP shares a link less unevenly."""

ALL_SILENT_SECONDS = 3 * MEMBER_LATE_SECONDS
"""The least silence of all awaited members that ends a chunk. A queue in the writer's link is more likely."""

_CONGESTED_SECONDS = 0.25
_DECAY = 0.8
_UNKNOWN = (0.0, -math.inf)

Member = tuple[int, DiskId]


def find_lag_factor(others_seconds: float) -> float:
    """Return how many times as long as the others a node may take while it makes progress.

    If even the others were slow, the link is congested, and TCP shares it very unevenly.
    """
    return LAG_FACTOR * min(4.0, max(1.0, others_seconds / _CONGESTED_SECONDS))


class MemberLateness:
    """One writer's observations of its members, which outlive a chunk."""

    def __init__(self, distance: Callable[[DiskId], int]) -> None:
        self._distance = distance
        self._seen: dict[DiskId, tuple[float, float]] = {}
        """A decaying maximum of each disk's latency, and the time of its last acknowledgment."""

    def on_ack(self, disk: DiskId, sent_at: float, now: float) -> None:
        self._seen[disk] = max(now - sent_at, _DECAY * self._seen.get(disk, _UNKNOWN)[0]), now

    def find_stalled(self, writer: ChunkWriter, now: float) -> list[Member]:
        """Return the members for which the chunk must end now."""
        owing = writer.late(now)
        stalled = [member for member in owing if self._is_stalled(writer, member, owing, now)]
        if stalled == owing:
            for shard_index, disk in stalled:  # If the link is the cause, the next chunk gets more time.
                waited = now - writer.owed_attempts(shard_index)[0].began
                self._seen[disk] = min(waited, STALL_SECONDS_MAX), -math.inf
        return stalled

    def find_wasted_seconds(self, writer: ChunkWriter, failed: DiskId, now: float) -> float:
        """Return the transfer time that a member's failure wastes, or 0 if the others are silent too."""
        heard = [
            disk
            for shard_index, disk in writer.members
            if disk != failed
            and all(now - call.heard_at < ALL_SILENT_SECONDS for call in writer.owed_attempts(shard_index))
        ]
        return self.find_latency(heard) if heard else 0.0

    def _is_stalled(self, writer: ChunkWriter, member: Member, owing: list[Member], now: float) -> bool:
        shard_index, disk = member
        attempts = writer.owed_attempts(shard_index)
        own_seconds, acked_at = self._seen.get(disk, _UNKNOWN)
        since = max(attempts[0].began, acked_at)
        moved_at = max([since, *(attempt.moved_at for attempt in attempts if attempt.has_moved)])
        done = [other[1] for other in writer.members if other not in owing]
        comparable = [other for other in done if self._distance(other) >= self._distance(disk)]
        if comparable:
            seconds = self.find_latency(comparable)
            if now - moved_at > max(MEMBER_LATE_SECONDS, LAG_FACTOR * seconds):
                return True
            # A minority may just have had the better share of the link, so then only a pause counts.
            limit = max(MEMBER_LATE_SECONDS, find_lag_factor(seconds) * seconds)
            return len(comparable) >= len(owing) and now - since > limit
        usual_seconds = max(2 * own_seconds, moved_at - since)
        if done and len(owing) == 1:
            return now - moved_at > max(
                MEMBER_LATE_SECONDS, LAG_FACTOR * self.find_latency(done), usual_seconds
            )
        calls = [attempt for index, _ in owing for attempt in writer.owed_attempts(index)]
        heard_at = max([since, *(call.heard_at for call in calls if call.heard_at > call.began)])
        return now - heard_at > max(
            ALL_SILENT_SECONDS if len(owing) > 1 else MEMBER_LATE_SECONDS, usual_seconds
        )

    def find_latency(self, disks: list[DiskId]) -> float:
        """Return the recent latency of the slowest of these disks."""
        return max(self._seen.get(disk, _UNKNOWN)[0] for disk in disks)
