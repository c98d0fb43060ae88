"""How safe is the data in truth, and was it false what a node said of that?

Pure, and obviously right: a chunk is readable when enough different shards of it are left, and how many nodes
may fail is found out by trying all choices of nodes. `safety_watch.py` takes what there is from the simulated
disks, and asks the nodes.

A node can only say what it has heard. So what it promises is false if there is a chunk for which it was true
at no moment within `DEATH_SECONDS`. An alarm is without cause if all was well for `CALM_SECONDS`: nobody came
or went, and no heartbeat was lost."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Hashable, Iterable, Mapping
from dataclasses import dataclass
from functools import cache
from itertools import combinations

Piece = tuple[int, int]
"""A node, and the shard that it has."""
Chunk = tuple[int, frozenset[Piece]]
"""How many different shards are needed to read it, and who has which."""
Chunks = Mapping[Hashable, Chunk]
"""By name."""

DEATH_SECONDS = 2.5
"""A node is called silent 0.8 s after its last heartbeat (`NODE_LEASE_SECONDS`), and what an owner told
counts for as long; links delay each by 0.7 s at most. A new volume, or a chunk in another place, is heard of
sooner."""
CALM_SECONDS = 3.0
"""The same, and a look of every owner at its chunks, once a second."""
UNKNOWN_SECONDS_MAX = 4.0
"""That nobody knows may last no longer, when everything is served and heard."""


def is_readable(chunk: Chunk, gone: Iterable[int] = ()) -> bool:
    needed, pieces = chunk
    return len({shard for node, shard in pieces if node not in gone}) >= needed


@cache
def survives(chunk: Chunk) -> int:
    """The most nodes that may fail, whichever they are, and it can be read; -1 if it cannot now."""
    nodes = sorted({node for node, _ in chunk[1]})
    n_gone = 0
    while all(is_readable(chunk, gone) for gone in combinations(nodes, n_gone)):
        n_gone += 1
    return n_gone - 1


@cache
def _holders(chunk: Chunk) -> frozenset[int]:
    """Nodes without which it could not be read, though it can be now."""
    if not is_readable(chunk):
        return frozenset()
    return frozenset(node for node, _ in chunk[1] if not is_readable(chunk, (node,)))


def margin(chunks: Chunks, nothing: int = 1_000) -> int:
    return min(map(survives, set(chunks.values())), default=nothing)


def last_holders(chunks: Chunks) -> frozenset[int]:
    return frozenset[int]().union(*map(_holders, set(chunks.values())))


@dataclass(frozen=True, slots=True)
class Moment:
    """What there was at one time. `there`: all that disks of running nodes have. `sound`: those fragments
    alone that are whole, on disks that never failed, where their owners look for them. `ever`: with what
    silent nodes had."""

    when: float
    running: frozenset[int]
    there: Chunks
    sound: Chunks
    ever: Chunks
    course: object = None
    """Another one when a node or a disk came or went, or a heartbeat did not arrive."""
    heard: frozenset[int] = frozenset()
    """Nodes that all running ones hear."""
    is_calm: bool = False
    """Those are all that run, and every volume is served."""
    unacknowledged: frozenset[Hashable] = frozenset()
    """Chunks of which nobody was ever told that anything in them is safe: a promise need not hold for
    them."""


@dataclass(frozen=True, slots=True)
class Answer:
    """What one node says. `margin`: how many more nodes may fail without loss, None if it gives no number.
    `may_stop`, `may_go`: running nodes that may be stopped, and any that may be removed."""

    who: str
    margin: int | None
    is_unknown: bool
    may_stop: frozenset[int]
    may_go: frozenset[int]
    is_lost: bool
    voters: frozenset[int] = frozenset()


class SafetyJudge:
    def __init__(self, accuse: Callable[[str], None]) -> None:
        self.n_judged = self.n_judged_calm = 0
        """Answers, and those given when nothing had gone wrong for a while."""
        self._accuse = accuse
        self._moments: deque[Moment] = deque()
        self._unknown_since: dict[str, float] = {}

    def see(self, moment: Moment) -> None:
        self._moments.append(moment)
        while self._moments[0].when < moment.when - CALM_SECONDS:
            self._moments.popleft()

    def hear(self, answer: Answer) -> None:
        """Judge what is said at the last moment seen."""
        self.n_judged += 1
        now = self._moments[-1]
        lately = [one for one in self._moments if one.when >= now.when - DEATH_SECONDS]
        self._look_for_false_promises(answer, lately)
        calm = list(self._moments)
        if now.when - calm[0].when > CALM_SECONDS / 2 and all(
            one.is_calm and one.course == now.course for one in calm
        ):
            self.n_judged_calm += 1
            self._look_for_false_alarms(answer, now, calm)
        else:
            self._unknown_since.pop(answer.who, None)

    def _look_for_false_promises(self, answer: Answer, lately: list[Moment]) -> None:
        there = [_without(one.there, one.unacknowledged) for one in lately]
        ever = [_without(one.ever, one.unacknowledged) for one in lately]
        promised = answer.margin
        if promised is not None and promised > margin(there[-1]):
            for chunk in _chunks_that(lambda one: survives(one) < promised, there):
                self._accuse(
                    f"{answer.who} says that any {promised} more nodes may fail, and {chunk} is lost then"
                )
        for node in answer.may_stop.intersection(*(one.heard for one in lately)):
            if node in last_holders(there[-1]):
                for chunk in _chunks_that(lambda one, node=node: node in _holders(one), there):
                    self._accuse(
                        f"{answer.who} says that node {node} may stop, and {chunk} is read from it only"
                    )
            if all(not _has_majority(answer, one, node) for one in lately):
                self._accuse(f"{answer.who} says that node {node} may stop, and control needs it")
        for node in answer.may_go & last_holders(ever[-1]):
            for chunk in _chunks_that(lambda one, node=node: node in _holders(one), ever):
                self._accuse(f"{answer.who} says that node {node} may go, and nobody else has {chunk}")

    def _look_for_false_alarms(self, answer: Answer, now: Moment, calm: list[Moment]) -> None:
        if answer.is_unknown:
            since = self._unknown_since.setdefault(answer.who, now.when)
            if now.when - since > UNKNOWN_SECONDS_MAX:
                self._accuse(f"{answer.who} does not know how safe the data is, and everything is served")
                self._unknown_since[answer.who] = now.when
            return
        self._unknown_since.pop(answer.who, None)
        least = min(margin(one.sound) for one in calm)
        if answer.margin is not None and answer.margin < least:
            self._accuse(f"{answer.who} says that only {answer.margin} more nodes may fail; {least} may")
        for node in now.running - answer.may_stop:
            if not any(_may_be_needed(one, node) or not _has_majority(answer, one, node) for one in calm):
                self._accuse(f"{answer.who} says that node {node} may not stop, and nothing needs it")
        if answer.is_lost and all(is_readable(chunk) for one in calm for chunk in one.ever.values()):
            self._accuse(f"{answer.who} says that something is lost, and it is there")


def _without(chunks: Chunks, others: frozenset[Hashable]) -> Chunks:
    return {name: chunk for name, chunk in chunks.items() if name not in others} if others else chunks


def _chunks_that(is_so: Callable[[Chunk], bool], moments: list[Chunks]) -> list[Hashable]:
    """Of which it was so in each moment: the first that is found. And also for somebody who has heard of one
    node that it is back, and not yet of another that it died at the same time."""
    for name, chunk in moments[-1].items():
        if is_so(chunk) and all(name in chunks and is_so(chunks[name]) for chunks in moments):
            needed, _ = chunk
            if is_so((needed, frozenset[Piece]().union(*(chunks[name][1] for chunks in moments)))):
                return [name]
    return []


def _may_be_needed(moment: Moment, node: int) -> bool:
    """Whether it has something of a chunk that could not surely be read without it."""
    return any(
        not is_readable(moment.sound[name], (node,)) and any(holder == node for holder, _ in pieces)
        for name, (_, pieces) in moment.there.items()
    )


def _has_majority(answer: Answer, moment: Moment, without: int) -> bool:
    """Whether enough voters run for control, without that node."""
    if without not in answer.voters:
        return True
    return 2 * len(answer.voters & moment.running - {without}) > len(answer.voters)
