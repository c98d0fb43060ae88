"""Raft group membership and single-server membership changes.

A member uses the latest membership in its log, committed or not, and reverts to the previous one if that
entry is truncated (Ongaro's dissertation, section 4.1). A change adds or removes at most one voter. It is
allowed only after the previous change is committed and the leader has committed an entry of its own term.
Without the latter rule, changes by two leaders can have disjoint majorities (Ongaro, raft-dev, 10 July 2015).
A new voter must first catch up as a learner, so that it does not delay commits.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from blockstore.codec.files.raft_messages import MEMBERS, LogEntry, Members, decode_members
from blockstore.errors import Busy, InvalidRequest
from blockstore.ids import NodeId

# --- Quorum arithmetic for Raft.
#
# Any two majorities of one set intersect, and so do majorities of two sets that differ by one member
# (Ongaro's dissertation, section 4.1).


def quorum_size(n_voters: int) -> int:
    return n_voters // 2 + 1


def is_quorum(nodes: Iterable[NodeId], voters: frozenset[NodeId]) -> bool:
    """Return True if `nodes` includes a majority of the voters."""
    return len(voters.intersection(nodes)) >= quorum_size(len(voters))


def reached_by_quorum[Value: (int, float)](
    voters: Iterable[NodeId], value_of: Callable[[NodeId], Value]
) -> Value:
    """Return the highest value that a majority of the voters has reached."""
    ranked = sorted((value_of(node) for node in voters), reverse=True)
    return ranked[len(ranked) // 2]  # len // 2 + 1 values are at least this large


class RaftMembership:
    """The memberships since the last snapshot, of which the latest is in effect."""

    __slots__ = ("_history", "learners", "voters")

    def __init__(self, index: int, members: Members, entries: Iterable[LogEntry] = ()) -> None:
        self._history: list[tuple[int, Members]] = [(index, members)]
        self.voters: frozenset[NodeId] = frozenset(members.voters)
        self.learners: frozenset[NodeId] = frozenset(members.learners)
        self.append(entries)

    @property
    def all_members(self) -> frozenset[NodeId]:
        """The voters and learners."""
        return self.voters | self.learners

    @property
    def index(self) -> int:
        """The index of the entry or snapshot that established the current membership."""
        return self._history[-1][0]

    def is_alone(self, node: NodeId) -> bool:
        """Return True if `node` is the only voter, which wins elections and commits without any response."""
        return self.voters == frozenset({node})

    def append(self, entries: Iterable[LogEntry]) -> None:
        """Apply the membership changes among new log entries."""
        for entry in entries:
            if entry.kind == MEMBERS and entry.index > self.index:
                self._history.append((entry.index, decode_members(entry.payload)))
                self._refresh()

    def truncate_from(self, index: int) -> None:
        """Undo the membership changes at or after `index`."""
        while self._history[-1][0] >= index:
            assert len(self._history) > 1  # the oldest comes from a snapshot and is committed
            self._history.pop()
        self._refresh()

    def at(self, index: int) -> Members:
        """Return the membership in effect after the entry at `index`.

        The index must not be below the one last passed to `forget_below`.
        """
        return next(members for since, members in reversed(self._history) if since <= index)

    def forget_below(self, index: int) -> None:
        """Drop the configurations that were superseded at or before `index`."""
        while len(self._history) > 1 and self._history[1][0] <= index:
            del self._history[0]

    def restore(self, index: int, members: Members) -> None:
        """Replace the history up to `index` with a snapshot's membership, retaining later changes."""
        later = [(since, changed) for since, changed in self._history if since > index]
        self._history = [(index, members), *later]
        self._refresh()

    def reset(self, index: int, members: Members) -> None:
        """Replace the entire history with a snapshot's membership."""
        self._history = [(index, members)]
        self._refresh()

    def _refresh(self) -> None:
        """Set the voters and learners from the newest configuration."""
        members = self._history[-1][1]
        self.voters, self.learners = frozenset(members.voters), frozenset(members.learners)

    def check_change(
        self, voters: frozenset[NodeId], learners: frozenset[NodeId], commit: int, own_term_committed: bool
    ) -> Members:
        """Validate a membership change and return the new membership.

        Raises:
            InvalidRequest: The change is not allowed.
            Busy: The change may be allowed later.
        """
        if not voters or voters & learners or min(voters | learners) <= 0:
            raise InvalidRequest(
                "Internal error: a Raft group needs at least one voter, and no node can be both a voter "
                "and a learner."
            )
        if len(voters ^ self.voters) > 1:
            raise InvalidRequest("Internal error: only one Raft voter can be added or removed at a time.")
        if not voters - self.voters <= self.learners:
            raise InvalidRequest(
                f"Internal error: node {min(voters - self.voters)} must be a Raft learner before it can "
                "become a voter."
            )
        if not own_term_committed:
            raise Busy("the control plane leader was just elected and is not ready yet")
        if self.index > commit:
            raise Busy("another control plane membership change is in progress")
        return Members(tuple(sorted(voters)), tuple(sorted(learners)))
