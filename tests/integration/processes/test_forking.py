"""Forking with an open store."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from tests.support.paths import ROOT


def test_children_work_with_the_store_of_their_parent(tmp_path: Path) -> None:
    program = Path(__file__).with_name("forking.py")
    result = subprocess.run(
        [sys.executable, "-W", "ignore::DeprecationWarning", program, tmp_path / "store"],
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert (result.returncode, result.stdout.strip()) == (0, "23"), result.stderr
