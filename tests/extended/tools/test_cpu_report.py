"""The CPU report attributes the time of child processes to the file that started them."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.cpu_report import CpuReport
from tests.support.paths import ROOT

BURN = "import sys, time\nwhile time.process_time() < 1: pass\nprint(flush=True)\nsys.stdin.read()"
FILE = f"""
import subprocess, sys

def test_start():
    global child
    child = subprocess.Popen([sys.executable, "-c", {BURN!r}], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    child.stdout.readline()
"""


@pytest.mark.parametrize("n_workers", [0, 1])
def test_ended_and_running_children_count_once(tmp_path: Path, n_workers: int) -> None:
    (tmp_path / "test_a_ended.py").write_text(FILE + "def test_end():\n    child.communicate()")
    (tmp_path / "test_b_running.py").write_text(FILE)
    (tmp_path / "test_c_idle.py").write_text("def test_nothing(): pass")
    subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "tests.conftest", f"-n{n_workers}", "--cpu-report=cpu.txt"],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        check=True,
    )
    _, *rows = map(str.split, (tmp_path / "cpu.txt").read_text().splitlines())
    assert {file: round(float(cpu_seconds)) for cpu_seconds, _, file in rows} == {
        "test_a_ended.py": 1,
        "test_b_running.py": 1,
        "test_c_idle.py": 0,
    }


def test_test_file_is_refused_as_the_report() -> None:
    with pytest.raises(pytest.UsageError):
        CpuReport(Path("test_a.py"))
