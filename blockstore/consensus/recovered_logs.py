"""The wait before an election that depends on a log recovered from disk.

This module is pure. A disk can lose the end of the log or the latest vote without a trace, so a log is only a
lower bound after a restart, until a leader has confirmed it. Two majorities may share just one voter. If that
voter has forgotten a committed entry, a bare majority can elect a leader that lacks the entry.

Such a majority therefore waits. A voter that still has the entry refuses the pre-vote and wins its own, with
more than a bare majority. The wait is bounded, because a restarted majority must elect a leader even if the
other voters never return or cannot win.
"""

from __future__ import annotations

import math
from collections.abc import Set

from blockstore.consensus.membership import quorum_size
from blockstore.ids import NodeId

WAIT_SECONDS = 3.0
"""Long enough for a voter that has just started to campaign three times."""

SKIPPED_TERMS = 50
"""More elections than a voter is likely to forget, but well within the margin of `cluster recover`."""


def is_conclusive(ballot: Set[NodeId], recovered: Set[NodeId], voters: Set[NodeId]) -> bool:
    """Return True if a majority's pre-votes stand even if one of the `recovered` logs has lost its end.

    That is so if the rest of the ballot overlaps every majority, or if there is no other voter to wait for.
    """
    granted = ballot & voters
    n_reliable = len(granted) - bool(granted & recovered)
    return granted == voters or n_reliable + quorum_size(len(voters)) > len(voters)


def count_skipped_terms(candidate: NodeId, voters: Set[NodeId]) -> int:
    """Return the number of terms that a candidate skips after an inconclusive pre-vote.

    An absent voter may have led the next terms with a vote that is now forgotten. If a term were reused,
    different entries would have the same index and term. The absent voter may have skipped terms too, so the
    number differs between candidates.
    """
    return SKIPPED_TERMS * sum(voter <= candidate for voter in voters)


class AbsentVoterWait:
    """A wait that restarts whenever a voter responds after a silence, so that this voter can campaign."""

    def __init__(self) -> None:
        self._heard_at: dict[NodeId, float] = {}
        self._ends_at = math.inf

    def on_response(self, voter: NodeId, now: float) -> None:
        """Record that a voter has granted or refused a pre-vote."""
        if now - self._heard_at.get(voter, -math.inf) > WAIT_SECONDS:
            self._ends_at = now + WAIT_SECONDS
        self._heard_at[voter] = now

    def is_over(self, now: float) -> bool:
        return now >= self._ends_at

    def reset(self) -> None:
        """Make the next election wait in full."""
        self._heard_at.clear()
        self._ends_at = math.inf
