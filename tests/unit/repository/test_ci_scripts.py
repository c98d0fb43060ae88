"""`.ci/run` and `.ci/full`, in a repository whose make targets only record that they ran."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.paths import ROOT

PROGRAMS = {
    "make": 'echo "$1" >>targets; [ "$1" != "$FAILING" ]',
    "git": '[ "$1" != rev-parse ] || echo c0ffee',
    # With these two, the scripts install nothing.
    "id": "echo 1000",
    "weed": "true",
}


def run_script(folder: Path, name: str, failing: str) -> tuple[int, list[str]]:
    """Return the script's exit code and the targets that it ran."""
    shutil.copytree(ROOT / ".ci", folder / ".ci")
    for program, text in PROGRAMS.items():
        (folder / program).write_text(f"#!/bin/sh\n{text}\n")
        (folder / program).chmod(0o755)
    environment = {**os.environ, "PATH": f"{folder}:{os.environ['PATH']}", "FAILING": failing}
    code = subprocess.call(["bash", folder / ".ci" / name], env=environment)
    return code, (folder / "targets").read_text().split()


@pytest.mark.parametrize("failing", ["", "test", "newest-python"])
def test_gate_starts_with_make_test_and_fails_with_any_target(tmp_path: Path, failing: str) -> None:
    code, targets = run_script(tmp_path, "run", failing)
    assert code == bool(failing)
    assert targets[0] == "test"
    assert {"docs", "test-integration", "lowest"} <= set(targets)


@pytest.mark.parametrize("failing", ["", "test", "machines", "nfs"])
def test_full_run_continues_after_a_failure_and_records_its_result(tmp_path: Path, failing: str) -> None:
    code, targets = run_script(tmp_path, "full", failing)
    assert code == bool(failing)
    rules = dict(re.findall(r"^([\w-]+):(.*)", (ROOT / "Makefile").read_text(), re.MULTILINE))
    required = {*rules["test-all"].split(), *rules["test-system"].split(), "test-newest-python"}
    assert required <= set(targets) <= set(rules)
    verdict, *steps = (tmp_path / "build" / "ci-full.txt").read_text().splitlines()
    assert verdict == f"c0ffee {'FAILED' if failing else 'passed'}"
    assert dict(step.split()[1:3] for step in steps) == {
        target: "FAILED" if target == failing else "passed" for target in targets
    }
