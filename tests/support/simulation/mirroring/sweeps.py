"""Scripts that repeat one procedure with a fault at its first step, its second step, and so on."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from itertools import count

from tests.support.simulation.mirroring.faults import Fault, FaultKind
from tests.support.simulation.mirroring.pair import SimPair, sync
from tests.support.simulation.mirroring.seed import run_pair


async def _cycle(pair: SimPair, fault: Fault) -> None:
    await pair.attempt(pair.mirror, sync, fault)
    await pair.primary.write(1)
    await pair.complete(pair.mirror, sync)


async def _demotion(pair: SimPair, fault: Fault) -> None:
    await pair.switch_over([fault], [])


async def _promotion(pair: SimPair, fault: Fault) -> None:
    await pair.switch_over([], [fault])


async def _forced_promotion(pair: SimPair, fault: Fault) -> None:
    await pair.interrupt_transfer()
    await pair.force_over([fault], [], demotes=False)


async def _failback(pair: SimPair, fault: Fault) -> None:
    await pair.force_over([], [fault], demotes=False)


PROCEDURES: dict[str, Callable[[SimPair, Fault], Awaitable[None]]] = {
    "cycle": _cycle,
    "demotion": _demotion,
    "promotion": _promotion,
    "forced promotion": _forced_promotion,
    "failback": _failback,
}

UNPAUSED = ("demotion", "forced promotion")
"""Commands that need nothing from the peer, and so would rightly take effect again after a pause."""


def run_sweep(kind: str, procedure: str, fault_kind: FaultKind) -> int:
    """Run the procedure until it ends before the step of its fault. Return the number of faults."""
    n_faults = 0

    async def script(pair: SimPair) -> None:
        nonlocal n_faults
        await pair.check_converges()
        for step in count(1):
            await pair.primary.write(2)
            await PROCEDURES[procedure](pair, Fault(fault_kind, step))
            await pair.check_converges()
            n_faults = pair.n_faults
            if n_faults < step:
                return

    run_pair(kind, script)
    return n_faults
