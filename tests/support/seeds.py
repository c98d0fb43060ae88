"""Seeds for randomised tests. Every run uses the same ones, unless `make soak` chooses others."""

from __future__ import annotations

import os

SEED_VARIABLE = "TEST_SEED"
FIXED_SEED = 1000
FIRST_SEED = int(os.environ.get(SEED_VARIABLE, FIXED_SEED))


def seeds(count: int) -> range:
    return range(FIRST_SEED, FIRST_SEED + count)
