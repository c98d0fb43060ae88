"""Runs of bytes as NBD tells them: each extent with its length and its state. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

DATA_AND_HOLES: Final = (0, 3)
"""States in `base:allocation`: a hole reads as zeros too."""
CHANGED_AND_NOT: Final = (1, 0)


def extents_of(
    runs: Iterable[tuple[int, int]], start: int, end: int, states: tuple[int, int]
) -> list[tuple[int, int]]:
    """Extents that cover [start, end) exactly. `runs` are ranges, in order, which have the first of the
    `states`; all else has the second. Neighbours of one state are one extent."""
    found: list[tuple[int, int]] = []
    at = start

    def add(until: int, state: int) -> None:
        nonlocal at
        until = min(until, end)
        if until > at:
            former = found.pop()[0] if found and found[-1][1] == state else 0
            found.append((former + until - at, state))
            at = until

    for first, last in runs:
        add(first, states[1])
        add(last, states[0])
    add(end, states[1])
    return found
