"""Three machines of four daemons each, in network namespaces, under a load that tolerates no error."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from chaos import network

EVEN = {"copies": ["1+2: 1 1 1"], "coded": ["1+2: 1 1 1", "4+2: 2 2 2"]}
"""The fragments per machine of each bucket's chunks. The journal of an erasure-coded bucket is replicated."""


def test_cluster_survives_a_dead_machine_and_is_upgraded_machine_by_machine(
    tmp_path: Path,
) -> None:
    if why := network.why_unsupported():
        pytest.skip(f"hosts of their own: {why}")
    command = [*network.UNSHARE, sys.executable, "-m", "tests.support.processes.machine_lab", str(tmp_path)]
    result = subprocess.run(
        command, capture_output=True, text=True, check=False, env=os.environ | {network.INSIDE: "1"}
    )
    assert result.returncode == 0, result.stderr[-5_000:]
    seen = json.loads(result.stdout.splitlines()[-1])
    assert seen["nodes"] == {"m1": [1, 2, 3, 4], "m2": [5, 6, 7, 8], "m3": [9, 10, 11, 12]}
    assert (seen["layouts_before"], seen["layouts_after"]) == (EVEN, EVEN)
    outage = seen["outage"]
    assert outage["down"] == [["machine-down", outage["machine"]]]
    assert outage["second_stop"] == 1
    assert (outage["lost"], seen["lost"]) == ([], [])
    assert sorted((step["machine"], step["nodes"]) for step in seen["upgrade"]) == sorted(
        seen["nodes"].items()
    )
