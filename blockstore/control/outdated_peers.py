"""Members that run a release before `RELEASE_MIN`, which cannot read what this release writes.

The start check (`generation_driver.py`) misses such a member if it is down at that moment. Once its heartbeat
names its release, the other nodes exchange no bus messages with it. It therefore counts as offline, gets no
lease and no volume, and cannot remain the leader. An upgraded node sends no heartbeat until it has received
the Raft log, so the exclusion ends shortly after the last outdated heartbeat. This module performs no I/O.
"""

from __future__ import annotations

from blockstore.codec.feature_level import RELEASE_MIN
from blockstore.ids import NodeId
from blockstore.version import parse_release

EXCLUSION_SECONDS = 3.0
"""How long one heartbeat excludes its sender. A node without a leader sends eight per second."""

_OLDEST_SUPPORTED = parse_release(RELEASE_MIN)


class OutdatedPeers:
    """The members whose recent heartbeats named an unsupported release."""

    def __init__(self, own_release: str) -> None:
        self._own_release = own_release
        self._heard: dict[NodeId, tuple[str, float]] = {}

    def on_heartbeat(self, node: NodeId, release: str, now: float) -> None:
        """Record the release that a heartbeat names. The first release names none."""
        if release != self._own_release and parse_release(release) < _OLDEST_SUPPORTED:
            self._heard[node] = release or "0.1.0", now
        else:
            self._heard.pop(node, None)

    def excludes(self, node: NodeId, now: float) -> bool:
        """Return True if no message may be sent to the node or accepted from it."""
        return node in self._heard and now - self._heard[node][1] < EXCLUSION_SECONDS

    def list_releases(self, now: float) -> dict[NodeId, str]:
        """Return the release of each excluded node."""
        return {node: release for node, (release, _) in self._heard.items() if self.excludes(node, now)}
