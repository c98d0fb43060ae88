"""A deterministic carrier for `MemoryNetwork` with delay, loss, duplicate requests and cut links.

Messages on one link arrive in order, as on a stream. Random numbers are drawn in send order, so a seed
replays a run.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from blockstore.runtime.interfaces import Clock, Message
from tests.support.simulator.event_queue import SimEventQueue


@dataclass(frozen=True, slots=True)
class LinkFaults:
    """Delays in seconds and per-message fault probabilities."""

    delay_min: float = 0.0
    delay_max: float = 0.001
    loss: float = 0.0
    repetition: float = 0.0


class SimRpcCarrier:
    """The `carrier` argument of a `MemoryNetwork`, which is then used through `as_peer(peer, source)`."""

    def __init__(
        self,
        clock: Clock,
        chance: random.Random,
        faults: LinkFaults | None = None,
        *,
        agenda: SimEventQueue | None = None,
    ) -> None:
        """Create the carrier. `run` is unnecessary if `agenda` is driven elsewhere."""
        self.faults = faults if faults is not None else LinkFaults()
        self._clock = clock
        self._rng = chance
        self._agenda = agenda if agenda is not None else SimEventQueue()
        self._cut: set[tuple[str, str]] = set()
        self._links: dict[tuple[str, str], LinkFaults] = {}
        self._last_due: dict[tuple[str, str], float] = {}
        self.n_lost = self.n_repeated = 0

    def cut(self, source: str, target: str) -> None:
        """Drop all messages from `source` to `target`, including those in flight."""
        self._cut.add((source, target))

    def reconnect(self, source: str, target: str) -> None:
        self._cut.discard((source, target))

    def connects(self, first: str, second: str) -> bool:
        return self._cut.isdisjoint([(first, second), (second, first)])

    def reconnect_all(self) -> None:
        self._cut.clear()

    def set_link(self, source: str, target: str, faults: LinkFaults | None) -> None:
        """Override the faults of one link, or restore the default with None."""
        if faults is None:
            self._links.pop((source, target), None)
        else:
            self._links[source, target] = faults

    def transmit(
        self,
        source: str,
        target: str,
        deliver: Callable[[], None],
        *,
        may_repeat: bool,
        about: Message = None,
        payload_bytes: int = 0,
        is_bulk: bool = False,
    ) -> None:
        if source == target:
            self._agenda.at(self._clock.now(), deliver)
            return
        link, chance = (source, target), self._rng
        faults = self._links.get(link, self.faults)
        # Always the same number of draws: changing one fault's rate does not reshuffle the others.
        is_lost = chance.random() < faults.loss
        is_repeated = chance.random() < faults.repetition
        delays = [chance.uniform(faults.delay_min, faults.delay_max) for _ in range(2)]
        if is_lost:
            self.n_lost += 1
            return
        self.n_repeated += is_repeated and may_repeat
        for delay in delays if is_repeated and may_repeat else delays[:1]:
            due = max(self._clock.now() + delay, self._last_due.get(link, -math.inf))
            self._last_due[link] = due
            self._agenda.at(due, partial(self._arrive, link, deliver))

    def is_moving(self, deliver: Callable[[], None]) -> bool:
        return False  # `link_rates.py` has the queues.

    def withdraw(self, deliver: Callable[[], None]) -> None:
        pass

    def is_heard(self, source: str, target: str) -> bool:
        return (source, target) not in self._cut

    def _arrive(self, link: tuple[str, str], deliver: Callable[[], None]) -> None:
        if link not in self._cut:
            deliver()

    async def run(self) -> None:
        await self._agenda.run(self._clock)
