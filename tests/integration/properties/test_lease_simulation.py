"""Node leases never overlap across leaders, with clock drift (`lease_world.py`)."""

from __future__ import annotations

from collections import Counter

from tests.support.properties.lease_world import run_lease_seed
from tests.support.seeds import seeds


def test_leases_of_different_leaders_never_overlap() -> None:
    waits = Counter[str]()
    for seed in seeds(90):
        try:
            waits += run_lease_seed(seed)
        except AssertionError as error:
            error.add_note(f"Replay it with run_lease_seed({seed}).")
            raise
    assert min(waits["short"], waits["long"]) > 100, "the seeds must exercise both waits"
