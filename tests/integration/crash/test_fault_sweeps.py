"""Seeded samples of the sweeps of I/O errors and of files (`tests/support/fault_sweeps/`)."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.support.paths import ROOT


def run_sweep(*args: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "tests.search.fault_sweeps", *args]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)


@pytest.mark.parametrize(("pattern", "n_cases"), [("io/*", 24), ("files/*", 16)])
def test_sample_passes(pattern: str, n_cases: int) -> None:
    result = run_sweep(pattern, "--sample", str(n_cases))
    assert result.returncode == 0, result.stdout + result.stderr
    assert f"{n_cases} cases:" in result.stdout
