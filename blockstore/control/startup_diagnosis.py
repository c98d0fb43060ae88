"""The error with which a node rejects requests until it has caught up with a control plane leader.

Such a node cannot report a status, so the error names the cause. Requests are rejected immediately, because
another node may be able to serve them. They start a probe of the voters, whose result the retries receive.
"""

from __future__ import annotations

import trio

from blockstore.control.handlers.context import ClusterObserver
from blockstore.control.health.no_leader import advise_on_election
from blockstore.control.replica import Replica
from blockstore.errors import Unavailable
from blockstore.runtime.interfaces import Clock

PROBE_INTERVAL_SECONDS = 1.0
"""The time before the first probe, within which a normal start completes, and between later probes."""
PROBE_SECONDS = 2.0
ADVICE_SECONDS = 5.0
"""How long the result of a probe is reported."""


class StartupDiagnosis:
    """The latest explanation of why this node has found no leader."""

    def __init__(self, replica: Replica, clock: Clock, observer: ClusterObserver) -> None:
        self._replica, self._clock, self._observer = replica, clock, observer
        self._advice = ""
        self._probed_at = clock.now()
        self._is_probing = False

    def build_error(self, nursery: trio.Nursery | None) -> Unavailable:
        """Return the error for a request, and start a probe in `nursery` if one is due."""
        replica, age = self._replica, self._clock.now() - self._probed_at
        if nursery is not None and not self._is_probing and age >= PROBE_INTERVAL_SECONDS:
            self._is_probing = True
            nursery.start_soon(self._probe)
        voters = ", ".join(map(str, sorted(replica.raft.voters)))
        advice = self._advice if age < ADVICE_SECONDS and not replica.leader else ""
        return Unavailable(
            f"Node {replica.me} is running, but cannot serve requests until a majority of nodes {voters} "
            f"elect a control plane leader. {advice}".rstrip()
        )

    async def _probe(self) -> None:
        replica, raft = self._replica, self._replica.raft
        try:
            probe = await self._observer.probe_silent_voters(self._clock.now() + PROBE_SECONDS)
        finally:
            self._is_probing = False
        is_doubtful = raft.is_doubtful and replica.me in raft.voters
        self._advice = advise_on_election(raft.voters, self._observer.live_nodes(), is_doubtful, probe)
        self._probed_at = self._clock.now()
