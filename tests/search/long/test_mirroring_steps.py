"""Every fault at every step of every mirroring procedure, for each kind of volume."""

from __future__ import annotations

from itertools import product

import pytest

from tests.support.simulation.mirroring.faults import FAULT_KINDS, FaultKind
from tests.support.simulation.mirroring.sweeps import PROCEDURES, UNPAUSED, run_sweep
from tests.support.simulation.mirroring.volumes import MODELS

CASES = [
    (procedure, fault_kind)
    for procedure, fault_kind in product(PROCEDURES, FAULT_KINDS)
    if fault_kind != "pause" or procedure not in UNPAUSED
]


@pytest.mark.parametrize("kind", MODELS)
@pytest.mark.parametrize(("procedure", "fault_kind"), CASES)
def test_fault_at_every_step(kind: str, procedure: str, fault_kind: FaultKind) -> None:
    assert run_sweep(kind, procedure, fault_kind) >= 4
