"""Full-cluster seeds run without violations, deterministically and with enough coverage."""

from __future__ import annotations

from collections import Counter

import pytest

from blockstore.volume.chunks.entry import PACKED
from blockstore.volume.chunks.table import JOURNAL, ChunkEntry
from blockstore.volume.maintenance import packing, tasks
from tests.support.simulation.parallel import run_shares, share_seeds
from tests.support.simulation.plan import ALL_KINDS
from tests.support.simulation.regression_seeds import REGRESSION_SEED, REGRESSION_SEEDS, RETIRING_SEEDS
from tests.support.simulation.report import SeedTotals, show
from tests.support.simulation.seed import N_FAULTS, OPERATIONS_MIN, SeedOutcome, run_seed
from tests.support.simulation.settings import RETIRING

SEEDS = (748, 1642, 3138, 3787, 4498, 553, 29)
"""Together they inject every kind of fault. The last one has machines with several nodes."""

N_CHECKED_MIN = 200
"""Minimum of checked operations per seed."""
ALWAYS_SEEN = ("terms", "epochs", "sealed fragments", "records applied", "answers of how safe data is")

pytestmark = pytest.mark.timeout(3600)


@pytest.fixture(scope="module")
def outcomes() -> list[SeedOutcome]:
    """Run the seeds. The first runs again after others, in a process with a different hash seed."""
    return list(run_shares([SEEDS[0::2], [*SEEDS[1::2], SEEDS[0]]]))


def test_no_seed_has_violations(outcomes: list[SeedOutcome]) -> None:
    failed = [show(outcome) for outcome in outcomes if outcome.violations]
    assert not failed, "\n".join(failed)


def test_every_seed_has_enough_operations_and_faults(outcomes: list[SeedOutcome]) -> None:
    for outcome in outcomes:
        assert outcome.n_faults == N_FAULTS, show(outcome)
        assert outcome.n_acknowledged >= OPERATIONS_MIN, show(outcome)
        assert outcome.n_checked >= N_CHECKED_MIN, show(outcome)
        assert all(outcome.seen[label] for label in ALWAYS_SEEN), outcome.seen


@pytest.mark.timeout(3600)
def test_seeds_cover_all_fault_kinds_and_checkers(outcomes: list[SeedOutcome]) -> None:
    total = SeedTotals()
    for outcome in outcomes:
        total.add(outcome)
    print(total.summary())
    assert all(total.fault_effects.values()), f"some never happened: {total.fault_effects}"
    assert all(total.seen.values()), f"some were never looked at: {total.seen}"
    assert [kind for kind in ALL_KINDS if not total.faults[kind]] == []


def test_seed_is_deterministic_across_processes(outcomes: list[SeedOutcome]) -> None:
    [(seed, _)] = Counter(result.seed for result in outcomes).most_common(1)
    first, second = [(result.trace_sum, result.n_events) for result in outcomes if result.seed == seed]
    assert first == second, f"seed {seed}"


def test_recorded_seeds() -> None:
    seeds = [seed for seed in REGRESSION_SEEDS if seed != REGRESSION_SEED]
    failed = [show(outcome) for outcome in run_shares(share_seeds(seeds)) if outcome.violations]
    assert not failed, "\n".join(failed)


@pytest.mark.parametrize("seed", RETIRING_SEEDS)
def test_recorded_seed_that_retires_open_chunks(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    purposes = set[str]()

    def pins_garbage(entry: ChunkEntry | None, written_bytes: int = 0) -> bool:
        is_wasteful = packing.pins_garbage(entry, written_bytes)
        if entry is not None and is_wasteful:
            purposes.add(entry.purpose)
        return is_wasteful

    monkeypatch.setattr(tasks, "pins_garbage", pins_garbage)
    outcome = run_seed(seed, overrides=RETIRING)
    assert not outcome.violations, show(outcome)
    assert purposes >= {JOURNAL, PACKED}
