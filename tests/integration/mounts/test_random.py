"""Random operations give the same results, errors and final content on a mount and on a local file system."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

import blockstore
from tests.api.trees.test_random import content, outcome, step
from tests.support.seeds import seeds
from tests.support.trees.local_tree import RealTree
from tests.support.waiting import wait_until

N_STEPS = 200


@pytest.mark.parametrize("seed", seeds(5))
def test_mount_matches_local_file_system(
    store: blockstore.Store, here: Path, tmp_path: Path, seed: int
) -> None:
    rng, real, mounted = random.Random(seed), RealTree(tmp_path), RealTree(here)
    history = []
    for _ in range(N_STEPS):
        state = rng.getstate()
        name, _ = step(rng)
        after = rng.getstate()
        rng.setstate(state)
        expected = outcome(step(rng)[1], real)
        rng.setstate(state)
        actual = outcome(step(rng)[1], mounted)
        rng.setstate(after)
        history.append((name, expected if isinstance(expected, int) else "done"))
        assert actual == expected, f"seed {seed}: {history}"
    assert content(mounted) == content(real), (seed, history)
    # The kernel reports a close asynchronously, and a file that is unlinked before that is briefly an orphan.
    wait_until(lambda: store.file_tree("home").check() == ([], 0))
