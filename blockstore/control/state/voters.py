"""Selection of Raft voters, one membership change at a time.

Every node replicates the state as a voter or a learner. A cluster of up to two nodes has one voter, because
two would only double the chance of an outage. Up to four nodes have three voters, and larger clusters five.
With three or more machines, the machines are counted instead of the nodes.

Voters are spread over machines and then zones when chosen. They are not rebalanced over zones later, because
each change carries a risk. They do move off a machine that has two voters more than another, because that
machine's failure could end the quorum. The new voter is added first, and only while all voters are live.

A voter that is silent for `VOTER_DEAD_SECONDS` is replaced once another node is live and nearly caught up. It
is removed before its successor is added, so that no majority includes both.

A removed node is rejected by its peers, so it is removed only if the quorum does not need it. A sole voter
that retires therefore promotes a learner and resigns, and its successor demotes it.

Source: Ongaro, "Consensus: Bridging Theory and Practice", chapter 4 (one server at a time; learners catch up
first).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass

import msgspec

from blockstore import config
from blockstore.codec.files.control_record import NodeRecord
from blockstore.control.state.views import machine_name
from blockstore.ids import NodeId


class VoterConfiguration(msgspec.Struct, frozen=True):
    voters: frozenset[NodeId]
    learners: frozenset[NodeId]


@dataclass(frozen=True, slots=True)
class VoterCandidate:
    """The leader's knowledge of one node."""

    record: NodeRecord
    live: bool
    silent_seconds: float
    lag: int  # number of log entries that it is behind the leader

    @property
    def machine(self) -> str:
        return machine_name(self.record.node, self.record.machine)


def target_voter_count(n_nodes: int, n_machines: int = 0) -> int:
    """Return the number of voters (1, 3 or 5) that a cluster of this size should have.

    No choice of voters survives the failure of either of two machines, so fewer than three are disregarded.
    """
    size = n_machines if n_machines >= 3 else n_nodes
    if size < 3:
        return 1
    return 3 if size < 5 else 5


def is_needed_for_quorum(node: NodeId, voters: frozenset[NodeId], live: frozenset[NodeId]) -> bool:
    """Return True if the node is a live voter without which the live voters are no majority."""
    return node in voters & live and len(voters & live) - 1 <= len(voters) // 2


def next_membership(
    current: VoterConfiguration, nodes: Collection[VoterCandidate], leader: NodeId
) -> VoterConfiguration | None:
    """Return the membership after the next single change, or None if none is needed or possible."""
    candidates = {candidate.record.node: candidate for candidate in nodes}
    present = current.voters | current.learners

    newcomers = sorted(candidates.keys() - present)
    if newcomers:
        return VoterConfiguration(current.voters, current.learners | {newcomers[0]})
    gone = sorted(current.learners - candidates.keys())
    if gone:
        return VoterConfiguration(current.voters, current.learners - {gone[0]})

    n_target = target_voter_count(len(candidates), len({candidate.machine for candidate in nodes}))
    ready = _ready(current, candidates)
    best = _best_candidate(current, candidates, ready)
    if n_target == 1 and leader in candidates and candidates[leader].record.state == "retiring":
        if len(current.voters) == 1 and best is not None:
            return VoterConfiguration(current.voters | {best}, current.learners - {best})
        if current.voters == candidates.keys():
            return None
    if len(current.voters) < n_target:
        # An even number of voters tolerates no more failures than one voter fewer, and loses its quorum more
        # easily. Promote to an even number only if the next learner is ready too.
        if best is None or (len(current.voters) % 2 == 1 and len(ready) < 2):
            return None
        return VoterConfiguration(current.voters | {best}, current.learners - {best})
    spare = [node for node in sorted(current.voters - {leader}) if node not in candidates]
    dead = [
        node
        for node in sorted(current.voters - {leader})
        if node in candidates and candidates[node].silent_seconds > config.VOTER_DEAD_SECONDS
    ]
    leaving = spare or (dead if best is not None or len(current.voters) > n_target else [])
    if not leaving and len(current.voters) > n_target:
        leaving = [_most_dispensable(current, candidates, leader)]
    if not leaving:
        if best is not None and _improves_spread(current, candidates, best):
            return VoterConfiguration(current.voters | {best}, current.learners - {best})
        return None
    demoted = leaving[0]
    learners = current.learners | {demoted} if demoted in candidates else current.learners
    return VoterConfiguration(current.voters - {demoted}, learners)


def _ready(current: VoterConfiguration, candidates: dict[NodeId, VoterCandidate]) -> list[NodeId]:
    """Return the learners that are live and nearly caught up."""
    return [
        node
        for node in sorted(current.learners & candidates.keys())
        if candidates[node].live and candidates[node].lag <= config.VOTER_LAG_ENTRIES_MAX
    ]


def _best_candidate(
    current: VoterConfiguration, candidates: dict[NodeId, VoterCandidate], ready: list[NodeId]
) -> NodeId | None:
    """Return the ready learner with the lowest ID on the machines and in the zones with the fewest voters."""
    return min(ready, key=lambda node: (_crowding(current, candidates, node), node), default=None)


def _most_dispensable(
    current: VoterConfiguration, candidates: dict[NodeId, VoterCandidate], leader: NodeId
) -> NodeId:
    """Return the surplus voter to demote: a silent one, or else the most crowded one with the highest ID."""
    return max(
        current.voters - {leader},
        key=lambda node: (not candidates[node].live, _crowding(current, candidates, node), node),
    )


def _improves_spread(
    current: VoterConfiguration, candidates: dict[NodeId, VoterCandidate], learner: NodeId
) -> bool:
    """Return True if all voters are live and some machine has two more of them than the learner's."""
    if not all(voter in candidates and candidates[voter].live for voter in current.voters):
        return False
    counts = Counter(candidates[voter].machine for voter in current.voters)
    return max(counts.values()) >= counts[candidates[learner].machine] + 2


def _crowding(
    current: VoterConfiguration, candidates: dict[NodeId, VoterCandidate], node: NodeId
) -> tuple[int, ...]:
    """Count the voters that share the node's machine, and then its zone at each level, outermost first."""
    voters = [candidates[voter] for voter in current.voters if voter in candidates]
    machine, zone = candidates[node].machine, candidates[node].record.zone
    levels = range(1, max((len(voter.record.zone) for voter in voters), default=0) + 2)
    return (
        sum(voter.machine == machine for voter in voters),
        *(sum(voter.record.zone[:level] == zone[:level] for voter in voters) for level in levels),
    )
