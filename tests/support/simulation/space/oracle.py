"""Decides whether invariant 22 allows an error. This module is pure."""

from __future__ import annotations

import math
from collections.abc import Collection

from blockstore.errors import BlockStoreError, NoSpace
from tests.support.simulation.invariants import FULL_SECONDS_MAX
from tests.support.simulation.plan import CLOCK_KINDS, Kind
from tests.support.simulation.workload import EXPECTED_ERRORS

HARMLESS_KINDS: frozenset[Kind] = frozenset((*CLOCK_KINDS, "scrub", "slow disk", "slow link"))
"""The faults that leave every node reachable and every disk usable."""


class SpaceOracle:
    def __init__(self) -> None:
        self._suspended_until = self._faulty_until = -math.inf

    def observe(self, now: float, faults: Collection[Kind], *, is_up: bool, fill: float) -> None:
        """Note the active faults, whether all nodes are up, and the used fraction of the usable share."""
        if faults:
            self._faulty_until = now + FULL_SECONDS_MAX
        if not is_up or fill > 1 or not HARMLESS_KINDS.issuperset(faults):
            self._suspended_until = now + FULL_SECONDS_MAX

    def applies_since(self, began: float) -> bool:
        """Return True if the invariant's assumptions have held since that time."""
        return began > self._suspended_until

    def allows(self, error: BlockStoreError, began: float) -> bool:
        """Return True if an operation that began at that time may end with the error now."""
        if not isinstance(error, EXPECTED_ERRORS):
            return False
        if not self.applies_since(began):
            return True
        return began <= self._faulty_until and not isinstance(error, NoSpace)
