"""A brute-force oracle for the fault tolerance that nodes report.

A chunk is readable if enough distinct shards remain; tolerance is found by trying all node subsets.
`safety_monitor.py` supplies the inputs. Nodes learn of failures late, so a guarantee is false only if it
failed for some chunk throughout `DEATH_SECONDS`. An alarm is false if nothing changed and no heartbeat was
lost for `CALM_SECONDS`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Hashable, Iterable, Mapping
from dataclasses import dataclass
from functools import cache
from itertools import combinations

Piece = tuple[int, int]
"""A node and the index of a shard that it stores."""
Chunk = tuple[int, frozenset[Piece]]
"""The number of distinct shards needed, and their locations."""
Chunks = Mapping[Hashable, Chunk]
"""Chunks by name."""

DEATH_SECONDS = 2.5
"""Longest delay until a failure is known.

A node is declared offline 0.8 s after its last heartbeat (`NODE_LEASE_SECONDS`), an owner's report is valid
as long, and links delay each by up to 0.7 s.
"""
CALM_SECONDS = 3.0
"""The same delay, plus the owners' chunk scan, which runs every second."""
UNKNOWN_SECONDS_MAX = 4.0
"""How long a healthy cluster may report unknown fault tolerance."""


def is_readable(chunk: Chunk, gone: Iterable[int] = ()) -> bool:
    needed, pieces = chunk
    return len({shard for node, shard in pieces if node not in gone}) >= needed


@cache
def survives(chunk: Chunk) -> int:
    """Return how many arbitrary node failures the chunk survives, or -1 if it is already unreadable."""
    nodes = sorted({node for node, _ in chunk[1]})
    n_gone = 0
    while all(is_readable(chunk, gone) for gone in combinations(nodes, n_gone)):
        n_gone += 1
    return n_gone - 1


@cache
def _holders(chunk: Chunk) -> frozenset[int]:
    """Return the nodes whose failure would make a readable chunk unreadable."""
    if not is_readable(chunk):
        return frozenset()
    return frozenset(node for node, _ in chunk[1] if not is_readable(chunk, (node,)))


def margin(chunks: Chunks, nothing: int = 1_000) -> int:
    return min(map(survives, set(chunks.values())), default=nothing)


def last_holders(chunks: Chunks) -> frozenset[int]:
    return frozenset[int]().union(*map(_holders, set(chunks.values())))


@dataclass(frozen=True, slots=True)
class SafetyObservation:
    """The actual fragment locations at one time.

    `online_chunks` covers running nodes. `intact_chunks` covers only intact fragments on healthy disks where
    their owners expect them. `all_chunks` also includes offline nodes.
    """

    observed_at: float
    running: frozenset[int]
    online_chunks: Chunks
    intact_chunks: Chunks
    all_chunks: Chunks
    change_marker: object = None
    """Changes when a node or disk comes or goes, a disk fails, a heartbeat is lost or a link is reset."""
    heard: frozenset[int] = frozenset()
    """Nodes that every running node considers live."""
    is_calm: bool = False
    """True if all running nodes see each other and every volume is served."""
    unacknowledged: frozenset[Hashable] = frozenset()
    """Chunks without acknowledged data, which are exempt from guarantees."""
    strays: frozenset[tuple[Hashable, int]] = frozenset()
    """Chunks, each with a node that stores a fragment which the owner neither expects nor reads."""

    def find_needed_nodes(self) -> frozenset[int]:
        """Return the nodes that no fault may erase. A stray is no second copy, because it awaits deletion."""
        recorded = {
            name: (k, frozenset(piece for piece in pieces if (name, piece[0]) not in self.strays))
            for name, (k, pieces) in self.all_chunks.items()
        }
        return last_holders(self.all_chunks) | last_holders(recorded)


@dataclass(frozen=True, slots=True)
class SafetyClaim:
    """One node's fault tolerance report.

    `margin` is the number of further node failures tolerated, if reported. `may_stop` and `may_remove` are
    the nodes that may be stopped and removed.
    """

    reporter: str
    margin: int | None
    is_unknown: bool
    may_stop: frozenset[int]
    may_remove: frozenset[int]
    is_lost: bool
    voters: frozenset[int] = frozenset()
    is_partial: bool = False
    """True if the node does not receive all reports. It may know less than there is, but not promise more."""


class SafetyOracle:
    def __init__(self, accuse: Callable[[str], None]) -> None:
        self.n_judged = self.n_judged_calm = 0
        """Counts of all reports checked, and of those from calm periods."""
        self._accuse = accuse
        self._moments: deque[SafetyObservation] = deque()
        self._unknown_since: dict[str, float] = {}

    def observe_epoch(self, moment: SafetyObservation) -> None:
        self._moments.append(moment)
        while self._moments[0].observed_at < moment.observed_at - CALM_SECONDS:
            self._moments.popleft()

    def check_claim(self, answer: SafetyClaim) -> None:
        """Check a report against the recent observations."""
        self.n_judged += 1
        now = self._moments[-1]
        recent = [one for one in self._moments if one.observed_at >= now.observed_at - DEATH_SECONDS]
        self._check_false_promises(answer, recent)
        if answer.is_partial:  # Only the leader can assess fault tolerance (docs/design/heartbeats.md).
            self._unknown_since.pop(answer.reporter, None)
            return
        calm = list(self._moments)
        if now.observed_at - calm[0].observed_at > CALM_SECONDS / 2 and all(
            one.is_calm and one.change_marker == now.change_marker for one in calm
        ):
            self.n_judged_calm += 1
            self._check_false_alarms(answer, now, calm)
        else:
            self._unknown_since.pop(answer.reporter, None)

    def _check_false_promises(self, answer: SafetyClaim, recent: list[SafetyObservation]) -> None:
        there = [_without(one.online_chunks, one.unacknowledged) for one in recent]
        ever = [_without(one.all_chunks, one.unacknowledged) for one in recent]
        promised = answer.margin
        if promised is not None and promised > margin(there[-1]):
            for chunk in _chunks_that(lambda one: survives(one) < promised, there):
                self._accuse(
                    f"{answer.reporter} says that any {promised} more nodes may fail, and {chunk} is lost "
                    "then"
                )
        for node in answer.may_stop.intersection(*(one.heard for one in recent)):
            if node in last_holders(there[-1]):
                unread = frozenset(name for name, holder in recent[-1].strays if holder == node)
                read = [_without(chunks, unread) for chunks in there]
                for chunk in _chunks_that(lambda one, node=node: node in _holders(one), read):
                    self._accuse(
                        f"{answer.reporter} says that node {node} may stop, and {chunk} is read from it only"
                    )
            if all(not _has_majority(answer, one, node) for one in recent):
                self._accuse(f"{answer.reporter} says that node {node} may stop, and control needs it")
        for node in answer.may_remove & last_holders(ever[-1]):
            for chunk in _chunks_that(lambda one, node=node: node in _holders(one), ever):
                self._accuse(f"{answer.reporter} says that node {node} may go, and nobody else has {chunk}")

    def _check_false_alarms(
        self, answer: SafetyClaim, now: SafetyObservation, calm: list[SafetyObservation]
    ) -> None:
        if answer.is_unknown:
            since = self._unknown_since.setdefault(answer.reporter, now.observed_at)
            if now.observed_at - since > UNKNOWN_SECONDS_MAX:
                self._accuse(
                    f"{answer.reporter} does not know how safe the data is, and everything is served"
                )
                self._unknown_since[answer.reporter] = now.observed_at
            return
        self._unknown_since.pop(answer.reporter, None)
        least = min(margin(item.intact_chunks) for item in calm)
        if answer.margin is not None and answer.margin < least:
            self._accuse(f"{answer.reporter} says that only {answer.margin} more nodes may fail; {least} may")
        for node in now.running - answer.may_stop:
            if not any(_may_be_needed(item, node) or not _has_majority(answer, item, node) for item in calm):
                self._accuse(f"{answer.reporter} says that node {node} may not stop, and nothing needs it")
        if answer.is_lost and all(is_readable(chunk) for item in calm for chunk in item.all_chunks.values()):
            self._accuse(f"{answer.reporter} says that something is lost, and it is there")


def _without(chunks: Chunks, others: frozenset[Hashable]) -> Chunks:
    return {name: chunk for name, chunk in chunks.items() if name not in others} if others else chunks


def _chunks_that(is_so: Callable[[Chunk], bool], moments: list[Chunks]) -> list[Hashable]:
    """Return at most one chunk that satisfies `is_so` in every observation and in their union.

    The union allows for a node that has learned of one node's return but not of another's simultaneous
    failure.
    """
    for name, chunk in moments[-1].items():
        if is_so(chunk) and all(name in chunks and is_so(chunks[name]) for chunks in moments):
            needed, _ = chunk
            if is_so((needed, frozenset[Piece]().union(*(chunks[name][1] for chunks in moments)))):
                return [name]
    return []


def _may_be_needed(moment: SafetyObservation, node: int) -> bool:
    """Return True if the node stores part of a chunk that might be unreadable without it."""
    return any(
        not is_readable(moment.intact_chunks[name], (node,)) and any(holder == node for holder, _ in pieces)
        for name, (_, pieces) in moment.online_chunks.items()
    )


def _has_majority(answer: SafetyClaim, moment: SafetyObservation, without: int) -> bool:
    """Return True if a majority of voters is running without that node."""
    if without not in answer.voters:
        return True
    return 2 * len(answer.voters & moment.running - {without}) > len(answer.voters)
