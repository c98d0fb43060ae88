"""Every bug that a recorded seed found has mutants, which direct tests kill."""

from __future__ import annotations

import re

from tests.search.mutants.patch import PATCHES, parse
from tests.support.paths import ROOT
from tests.support.simulation.cores.regression_seeds import TIMED, WALKS
from tests.support.simulation.regression_seeds import REGRESSION_SEEDS, RETIRING_SEEDS, SPACE_SEEDS

SEED_RUNNER = re.compile(r"\b(run_(seeds?|shares|timed|walk|retiring_seed)|try_seed)\b")


def replays_seeds(test_id: str) -> bool:
    """Return True if the test's file uses a function that runs a simulator from a seed."""
    return bool(SEED_RUNNER.search((ROOT / test_id.partition("::")[0]).read_text()))


def test_every_record_names_mutants_with_direct_killers() -> None:
    for records in (REGRESSION_SEEDS, RETIRING_SEEDS, SPACE_SEEDS, TIMED, WALKS):
        for seed, bug in records.items():
            assert bug.mutants, f"seed {seed} names no mutant"
            for name in bug.mutants:
                patch = PATCHES / f"{name}.patch"
                assert patch.is_file(), f"seed {seed}: the mutant {name} does not exist"
                for killer in parse(name, patch.read_text()).killers:
                    assert not replays_seeds(killer.text), f"{name}: {killer.text} is not a direct test"


def test_seed_replays_are_recognized() -> None:
    assert replays_seeds("tests/regression/test_seeds.py::test_cluster")
    assert replays_seeds("tests/integration/simulation/test_cluster.py")
    assert replays_seeds("tests/extended/simulation/cores/test_swarm.py")
