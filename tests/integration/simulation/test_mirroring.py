"""Two simulated clusters keep the rules of mirroring under cuts, crashes and switchovers.

The rules are checked in `tests/support/simulation/mirroring/`. The assertions here show that they were used.
"""

from __future__ import annotations

from collections import Counter

import pytest

from tests.support.seeds import seeds
from tests.support.simulation.mirroring.commands import run_commands
from tests.support.simulation.mirroring.pair import SimPair
from tests.support.simulation.mirroring.seed import run_pair, run_seed
from tests.support.simulation.mirroring.sweeps import run_sweep
from tests.support.simulation.mirroring.volumes import MODELS

SEEDS = (2, 3, 28, 99, 108, 111, 121, 130, 131, 132)
"""Seeds for each kind. Seed 28 found a named snapshot that a canceled demotion made the copier skip.

The seeds from 99 on failed when a mirror was forced after its peer had canceled a demotion.
"""


@pytest.mark.parametrize("kind", MODELS)
def test_procedures_keep_the_rules(kind: str) -> None:
    async def script(pair: SimPair) -> None:
        await pair.check_converges()
        await pair.primary.write(3)
        await pair.switch_over([], [])
        for demotes in (False, True):
            await pair.check_converges()
            await pair.interrupt_transfer()
            await pair.interrupt_transfer()
            await pair.force_over([], [], demotes=demotes)
        await pair.check_converges()
        await pair.primary.take_snapshot()
        await pair.cancel_demotion([])
        await pair.switch_over([], [])

    counts = run_pair(kind, script)
    assert counts["reads during a transfer"]
    assert counts["diverged snapshots"]


@pytest.mark.parametrize("demotes", [False, True])
def test_outranked_promotion_keeps_its_writes(demotes: bool) -> None:
    async def script(pair: SimPair) -> None:
        await pair.check_converges()
        await pair.cancel_demotion([])
        await pair.force_over([], [], demotes=demotes)

    counts = run_pair("bucket", script)
    assert (counts["outranked promotions"], counts["diverged snapshots"]) == (1, 1)


@pytest.mark.parametrize("seed", SEEDS)
def test_random_history_keeps_the_rules(seed: int) -> None:
    counts = run_seed(seed)
    assert counts["writes"] > 10
    assert counts["concurrent processes"]


@pytest.mark.parametrize(
    ("kind", "procedure"), [("tree", "demotion"), ("bucket", "promotion"), ("block", "forced promotion")]
)
def test_crash_at_every_step(kind: str, procedure: str) -> None:
    assert run_sweep(kind, procedure, "crash") >= 4


def test_any_commands_and_restores_lose_nothing() -> None:
    counts = sum(map(run_commands, seeds(8)), Counter())
    assert counts["restores"]
    assert counts["writes only in snapshots"]
    assert counts["converged pairs"]
