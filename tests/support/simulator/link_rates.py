"""The rates and queues of simulated links.

A machine's link has one rate for each direction. A connection queues its messages, and the connections with a
backlog share the links by weighted max-min fairness, which is roughly what TCP does.
"""

from __future__ import annotations

import random
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from blockstore.runtime.interfaces import Clock
from blockstore.runtime.net.flow_monitor import UNWANTED_BYTES_MAX
from tests.support.simulator.event_queue import SimEventQueue

MBIT = 125_000
"""One megabit per second, in bytes per second."""

WEIGHTS = (1.0, 1.6)
"""How unevenly connections share a link."""


class Direction(NamedTuple):
    """One direction of a connection."""

    source: str
    target: str
    is_request: bool
    is_bulk: bool


@dataclass(eq=False)
class _Message:
    key: object
    bytes_left: float
    on_crossed: Callable[[], None]


@dataclass
class _Backlog:
    weight: float
    rate: float = 0.0
    messages: deque[_Message] = field(default_factory=deque[_Message])


class LinkRates:
    def __init__(self, clock: Clock, agenda: SimEventQueue, rng: random.Random) -> None:
        self.rates: dict[str, float] = {}
        """Bytes per second by machine. The links of other machines are unlimited."""
        self.sent_bytes = Counter[str]()
        self.received_bytes = Counter[str]()
        self._clock, self._agenda, self._rng = clock, agenda, rng
        self._backlogs: dict[Direction, _Backlog] = {}
        self._queued: dict[object, tuple[Direction, _Message]] = {}
        self._advanced_at = 0.0
        self._version = 0

    def limits(self, source: str, target: str) -> bool:
        return source != target and (source in self.rates or target in self.rates)

    def send(self, key: object, direction: Direction, n_bytes: int, on_crossed: Callable[[], None]) -> None:
        message = _Message(key, n_bytes, on_crossed)
        self._queued[key] = direction, message
        if direction in self._backlogs:
            self._backlogs[direction].messages.append(message)
        else:
            self._advance()
            self._backlogs[direction] = _Backlog(self._rng.uniform(*WEIGHTS), messages=deque([message]))
            self._share()

    def find(self, key: object) -> Direction | None:
        """Return where a message is queued, if it is."""
        return self._queued[key][0] if key in self._queued else None

    def withdraw(self, key: object) -> None:
        """Drop a request that has not begun to cross, or a large response that is alone on its connection."""
        if key in self._queued:
            self._advance()
            direction, message = self._queued[key]
            messages = self._backlogs[direction].messages
            is_alone = len(messages) == 1 and message.bytes_left > UNWANTED_BYTES_MAX
            if message is not messages[0] if direction.is_request else is_alone:
                messages.remove(message)
                del self._queued[key]
                self._share()

    def disconnect(self, machine: str) -> None:
        """Drop the queued messages from and to a process that has ended."""
        if self._backlogs:
            self._advance()
            for direction, backlog in self._backlogs.items():
                while backlog.messages and machine in direction[:2]:
                    del self._queued[backlog.messages.pop().key]
            self._share()

    def _advance(self) -> None:
        seconds, self._advanced_at = self._clock.now() - self._advanced_at, self._clock.now()
        for direction, backlog in self._backlogs.items():
            n_bytes = min(backlog.messages[0].bytes_left, backlog.rate * seconds)
            backlog.messages[0].bytes_left -= n_bytes
            self.sent_bytes[direction.source] += round(n_bytes)
            self.received_bytes[direction.target] += round(n_bytes)

    def _share(self) -> None:
        """Give each backlog its rate, from the narrowest link upward, and schedule the next arrival."""
        self._backlogs = {way: backlog for way, backlog in self._backlogs.items() if backlog.messages}
        unshared, used = dict(self._backlogs), dict[tuple[int, str], float]()
        while unshared:
            weights: dict[tuple[int, str], float] = {}
            for way, backlog in unshared.items():
                for link in enumerate(way[:2]):
                    weights[link] = weights.get(link, 0.0) + backlog.weight
            share, (side, name) = min(
                ((self.rates.get(link[1], 1e12) - used.get(link, 0.0)) / weight, link)
                for link, weight in weights.items()
            )
            for way in [way for way in unshared if way[side] == name]:
                backlog = unshared.pop(way)
                backlog.rate = share * backlog.weight
                for link in enumerate(way[:2]):
                    used[link] = used.get(link, 0.0) + backlog.rate
        self._version += 1
        times = [backlog.messages[0].bytes_left / backlog.rate for backlog in self._backlogs.values()]
        if times:
            self._agenda.at(self._clock.now() + min(times), partial(self._complete, self._version))

    def _complete(self, version: int) -> None:
        if version == self._version:
            self._advance()
            queues = [backlog.messages for backlog in self._backlogs.values()]
            crossed = [messages.popleft() for messages in queues if messages[0].bytes_left < 1]
            self._share()
            for message in crossed:
                del self._queued[message.key]
                message.on_crossed()
