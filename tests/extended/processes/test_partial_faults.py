"""Three daemons keep serving while one of them runs but cannot serve. `chaos/failover.py` has the checks."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from blockstore import aio
from chaos import network
from chaos.failover import ROLES
from chaos.run import run
from chaos.schedule import PARTIAL, FaultStep
from chaos.workload import LoadSettings
from tests.support.waiting import LIMIT_SECONDS

CASES = [
    *(f"--kind={kind} --role={role} --separate-disks" for kind in PARTIAL for role in ROLES),
    "--kind=hang --role=leader",
    "--kind=unmount --role=leader",
]


@pytest.mark.parametrize("case", CASES)
def test_volumes_fail_over_and_the_victim_returns(tmp_path: Path, case: str) -> None:
    if why := network.why_unsupported():
        pytest.skip(f"hosts of their own: {why}")
    command = [sys.executable, "-m", "chaos.failover", *case.split(), "--json", f"--timeout={LIMIT_SECONDS}"]
    process = subprocess.run(
        command, capture_output=True, text=True, check=False, env=os.environ | {"TMPDIR": str(tmp_path)}
    )
    assert process.returncode == 0, process.stdout + process.stderr[-5_000:]
    result = json.loads(process.stdout)
    assert result["finding"]
    assert result["return_seconds"]


async def test_run_without_faults_fails_after_an_eviction(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    events = [[], [SimpleNamespace(code="node-evicted", text="Node 2.")]]
    monkeypatch.setattr(aio.Store, "past_events", AsyncMock(side_effect=events))
    steps, load = [FaultStep(0.0, ())] * 3, LoadSettings(1, 0.1)
    result = await run(tmp_path / "cluster", 1, steps, n_nodes=6, plain=True, log=print, load=load)
    assert result.violations == ["a node was evicted without a fault: Node 2."]
    assert len(result.struck) == 2
