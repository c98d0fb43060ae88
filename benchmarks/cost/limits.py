"""How much more an operation may cost than in another commit."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

LAST_RELEASE = "f5adc197"

BYTECODES_PERCENT = 3.0
EVENTS_PER_OPERATION = 0.5
"""An increase in frames or syncs that rounds to one. Work that many operations share makes the means vary."""


class Allowance(NamedTuple):
    """An accepted increase."""

    workload: str
    count: str
    amount: float  # percent for bytecodes, and otherwise a number per operation
    reason: str


VARIATIONS = (Allowance("embedded open, put, close", "syncs", 1, "Runs of one commit differ by this much."),)
"""What is accepted in every comparison."""

# What is accepted since `LAST_RELEASE`.
ALLOWANCES: Sequence[Allowance] = ()


def find_regressions(
    workload: str, old: Mapping[str, float], new: Mapping[str, float], allowances: Sequence[Allowance]
) -> list[str]:
    """Return the names of the counts that have grown by their limit, beyond any allowance."""
    excess = {count: new[count] - old[count] - EVENTS_PER_OPERATION for count in ("frames", "syncs")}
    excess["bytecodes"] = 100 * (new["bytecodes"] - old["bytecodes"]) / old["bytecodes"] - BYTECODES_PERCENT
    for allowance in (*VARIATIONS, *allowances):
        if allowance.workload == workload:
            excess[allowance.count] -= allowance.amount
    return [count for count, amount in excess.items() if amount >= 0]
