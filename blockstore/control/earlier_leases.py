"""When the node leases that earlier leaders granted have certainly expired.

A new leader does not know the earlier grants. It need not wait a full lease for them, because no leader lets
a grant outlast its own Raft lease by more than `OVERHANG_SECONDS`. The shorter wait requires an election that
proves that the earlier Raft leases have ended (`consensus/election.py`).

docs/design/failover.md contains the proof. This module performs no I/O.
"""

from __future__ import annotations

from blockstore.config import CLOCK_DRIFT_MAX, ELECTION_SECONDS_MIN, NODE_LEASE_SECONDS

OVERHANG_SECONDS = NODE_LEASE_SECONDS - ELECTION_SECONDS_MIN
"""The longest time by which a node lease outlasts the Raft lease of the leader that granted it.

Later releases rely on this limit, so raising it requires a new feature level.
"""

DRIFT_SECONDS = NODE_LEASE_SECONDS * CLOCK_DRIFT_MAX
"""The most by which two clocks diverge during one lease."""


def find_expiry(raft_leases_ended_by: float) -> float:
    """Return a time by which all earlier grants have expired, or infinity if none is known."""
    return raft_leases_ended_by + OVERHANG_SECONDS + DRIFT_SECONDS
