"""How much more an operation may cost than in another commit."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

LAST_RELEASE = "198fc47d"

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
ALLOWANCES: Sequence[Allowance] = (
    Allowance(
        "embedded open, put, close", "bytecodes", 6, "Floors are committed, and replayed at each open."
    ),
    Allowance("embedded open, get, close", "bytecodes", 2, "An open checks floors and slots (invariant 20)."),
    *(
        Allowance(
            workload, "bytecodes", percent, "Calls track their progress, and use windows (decision 0090)."
        )
        for workload, percent in (
            ("embedded put 4 KiB", 1),
            ("embedded put 128 KiB", 2),
            ("embedded get 4 MiB", 4),
            ("embedded device write 1 MiB", 1),
            ("embedded device read 1 MiB", 4),
            ("remote put 4 KiB", 1),
            ("remote put 128 KiB", 1),
            ("remote put 4 MiB", 1),
            ("remote device write 1 MiB", 1),
        )
    ),
    Allowance("remote get 4 MiB", "bytecodes", 5, "A timer watches for a slow replica (decision 0090)."),
    *(
        Allowance(f"embedded open, {operation}, close", "bytecodes", 2, "The sync cache saves 32 syncs.")
        for operation in ("get", "put")
    ),
    *(
        Allowance(workload, count, amount, "Members exchange the shares of an append (decision 0097).")
        for workload, percent in (("remote put 4 MiB", 28), ("remote device write 1 MiB", 70))
        for count, amount in (("frames", 24), ("bytecodes", percent))
    ),
)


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
