"""Faults that strike a copier or a command at one of its steps."""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal, get_args

from tests.support.simulation.mirroring.sites import SimProcess, SimSite
from tests.support.simulator.world import SimMachine

FaultKind = Literal["crash", "crash after sending", "cut", "node crash", "power failure", "pause"]
FAULT_KINDS: tuple[FaultKind, ...] = get_args(FaultKind)
_WEIGHTS = (3, 3, 2, 1, 1, 4)
CUT_SECONDS = (0.1, 2.0, 4.0)


@dataclass(frozen=True, slots=True)
class Fault:
    """A fault just before the request number `step` of a process, counted from 1.

    A node fault hits the receiver of that request. A pause lasts until the caller thaws the process.
    """

    kind: FaultKind
    step: int

    def arm(self, process: SimProcess, rng: random.Random, on_strike: Callable[[Fault], None]) -> None:
        """Install the fault in a process that has not started yet."""

        def before_step(site: SimSite, receiver: SimMachine) -> None:
            if process.n_steps == self.step:
                site.world.log(f"{self.kind} at step {self.step}", process.site.name)
                self._strike(process, site, receiver, rng)
                on_strike(self)

        process.before_step = before_step

    def _strike(self, process: SimProcess, site: SimSite, receiver: SimMachine, rng: random.Random) -> None:
        agenda, now = site.world.agenda, site.world.clock.now()
        if self.kind == "crash":
            process.kill()
        elif self.kind == "crash after sending":
            agenda.at(now, process.kill)
        elif self.kind == "cut":
            agenda.at(now + rng.choice([0.0, 0.02]), process.cut)  # Either the request or its response.
            agenda.at(now + rng.choice(CUT_SECONDS), process.reconnect)
        elif self.kind == "pause":
            process.freeze()
        else:
            is_power_failure = self.kind == "power failure"
            agenda.at(
                now + rng.uniform(0.0, 0.01), lambda: site.restart_node(receiver, power=is_power_failure)
            )


def draw_fault(rng: random.Random, *, may_pause: bool = True) -> Fault:
    """Draw a fault. If its step is beyond the end of the process, it never strikes."""
    [kind] = rng.choices(FAULT_KINDS, _WEIGHTS)
    if kind == "pause" and not may_pause:
        kind = "crash after sending"
    return Fault(kind, rng.randint(3, rng.choice([12, 25, 45])))
