"""`.ci/run` and `.ci/full`, in a repository whose make targets only record that they ran."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.paths import ROOT
from tests.support.tiers import TIERS

PROGRAMS = {
    "make": 'echo "$1" >>targets; eval "$HOOK"; [ "$1" != "$FAILING" ]',
    "git": 'if [ "$1" = rev-parse ]; then cat head || echo c0ffee; else cat changes; fi 2>/dev/null',
    # With these, the scripts install nothing.
    "id": "echo 1000",
    "weed": "true",
    "minio": "true",
}
SHELL_PID = '$(cut -d " " -f 4 /proc/$PPID/stat)'
"""In a hook, the shell that runs the step. It is the parent of `timeout`."""


def run_script(folder: Path, name: str, failing: str = "", hook: str = "", only=()) -> tuple[int, list[str]]:
    """Return the script's exit code and the targets that it ran. Each target runs the shell code `hook`."""
    shutil.copytree(ROOT / ".ci", folder / ".ci", dirs_exist_ok=True)
    (folder / "targets").write_text("")
    for program, text in PROGRAMS.items():
        (folder / program).write_text(f"#!/bin/sh\n{text}\n")
        (folder / program).chmod(0o755)
    environment = {**os.environ, "PATH": f"{folder}:{os.environ['PATH']}", "FAILING": failing, "HOOK": hook}
    code = subprocess.call(["bash", folder / ".ci" / name, *only], env=environment)
    return code, (folder / "targets").read_text().split()


@pytest.mark.parametrize("failing", ["", "test", "docs"])
def test_gate_starts_with_make_test_and_fails_with_any_target(tmp_path: Path, failing: str) -> None:
    code, targets = run_script(tmp_path, "run", failing)
    assert code == bool(failing)
    assert targets[0] == "test"
    assert sorted(targets) == sorted([TIERS["fast"], TIERS["gate"], "docs", "lowest"])


@pytest.mark.parametrize("change", ["", "echo trio==1.0"])
def test_gate_runs_lowest_only_for_changed_dependencies(tmp_path: Path, change: str) -> None:
    python = tmp_path / ".venv" / "bin" / "python"
    python.parent.mkdir(parents=True)
    python.write_text(f"#!/bin/sh\ncat .ci/lowest.txt\n{change}")
    python.chmod(0o755)
    assert ("lowest" in run_script(tmp_path, "run")[1]) == bool(change)


@pytest.mark.parametrize("failing", ["", "test", "machines", "nfs"])
def test_full_run_continues_after_a_failure_and_records_its_result(tmp_path: Path, failing: str) -> None:
    code, targets = run_script(tmp_path, "full", failing)
    assert code == bool(failing)
    rules = dict(re.findall(r"^([\w-]+):(.*)", (ROOT / "Makefile").read_text(), re.MULTILINE))
    required = {*rules["test-all"].split(), *rules["test-system"].split()}
    required |= {"endurance-short", "cost", *TIERS.values()}
    assert required <= set(targets) <= set(rules)
    verdict, *steps = (tmp_path / "build" / "ci-full.txt").read_text().splitlines()
    assert verdict == f"c0ffee {'FAILED' if failing else 'passed'}"
    assert dict(step.split()[1:3] for step in steps) == {
        target: "FAILED" if target == failing else "passed" for target in targets
    }


@pytest.mark.parametrize("script", ["run", "full"])
@pytest.mark.parametrize("failing", ["test", "docs"])
def test_end_of_the_output_names_the_failed_tests(tmp_path: Path, capfd, script: str, failing: str) -> None:
    run_script(tmp_path, script, failing, hook='seq 100; echo "ERROR in $1" >&2; yes SKIPPED | head -n 20')
    before, _, end = capfd.readouterr().out.rpartition("== the last lines")
    assert f"ERROR in {failing}" in before
    assert re.findall("ERROR in (.*)", end) == [failing]
    assert "== summary" in end


def test_ceph_is_installed_for_its_step_without_starting_services(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setitem(PROGRAMS, "id", "echo 0")
    monkeypatch.setitem(PROGRAMS, "dpkg-query", "false")
    monkeypatch.setitem(PROGRAMS, "apt-get", '[ "$SYSTEMD_OFFLINE" != 1 ] || echo "$@" >>targets')
    code, words = run_script(tmp_path, "full", only=["radosgw"])
    assert (code, words[-1]) == (0, "radosgw")
    assert {"radosgw", "ceph-mon", "ceph-osd"} <= set(words[:-1])


def test_killed_list_of_steps_fails_the_run(tmp_path: Path) -> None:
    code, targets = run_script(tmp_path, "full", hook=f'[ "$1" != nfs ] || kill -KILL {SHELL_PID}')
    assert "programs" not in targets
    assert code == 1


def test_interruption_ends_the_step_and_the_run(tmp_path: Path) -> None:
    wait_for_timeout = "until grep -q 'State:.S' /proc/$PPID/status; do :; done"  # It must know its child.
    hook = f"echo $$ >pid; {wait_for_timeout}; kill -INT {SHELL_PID}; exec sleep infinity"
    assert run_script(tmp_path, "full", hook=hook) == (130, ["test"])
    assert not Path("/proc", (tmp_path / "pid").read_text().strip()).exists()
    assert not (tmp_path / "build" / "ci-full.txt").exists()


def test_result_does_not_vouch_for_a_commit_that_was_replaced(tmp_path: Path) -> None:
    run_script(tmp_path, "full", hook="echo decade >head")
    assert (tmp_path / "build" / "ci-full.txt").read_text().startswith("c0ffee with changes")


def read_report(folder: Path) -> list[str]:
    return (folder / "build" / "ci-full.txt").read_text().splitlines()


def test_full_run_repeats_only_failed_steps_and_lists_every_earlier_failure(tmp_path: Path) -> None:
    _, targets = run_script(tmp_path, "full", "nfs", hook="echo first >&2")
    assert run_script(tmp_path, "full", "nfs", hook="echo second") == (1, ["nfs"])
    assert run_script(tmp_path, "full") == (0, ["nfs"])
    verdict, *steps, first, second = read_report(tmp_path)
    assert verdict == "c0ffee passed"
    assert sorted(step.split()[1] for step in steps) == sorted(targets)
    assert [(tmp_path / line.split()[-1]).read_text() for line in (first, second)] == ["first\n", "second\n"]


def test_killed_step_is_repeated_and_reported(tmp_path: Path) -> None:
    run_script(tmp_path, "full", hook=f'[ "$1" != mpi ] || kill -KILL {SHELL_PID}')
    assert run_script(tmp_path, "full") == (0, ["mpi", "programs"])
    assert read_report(tmp_path)[-1].endswith("mpi.1.interrupted")


def test_pass_counts_only_for_the_unchanged_commit(tmp_path: Path) -> None:
    def runs_docs(hook: str = "") -> bool:
        return run_script(tmp_path, "full", hook=hook, only=["docs"])[1] == ["docs"]

    assert runs_docs(hook="echo edited >changes")
    assert runs_docs()
    assert runs_docs()
    (tmp_path / "changes").unlink()
    assert runs_docs()
    assert not runs_docs()
    (tmp_path / "head").write_text("decade")
    assert runs_docs()


def test_selected_steps_do_not_make_a_passed_run(tmp_path: Path) -> None:
    assert run_script(tmp_path, "full", only=["smb", "test"]) == (0, ["test", "smb"])
    assert read_report(tmp_path)[0] == "c0ffee incomplete"
    assert run_script(tmp_path, "full", only=["tset"]) == (1, [])


def test_every_test_file_is_in_a_folder_that_a_target_runs() -> None:
    folders = ("unit", "api", "regression", "smoke", "integration", "extended", "system", "search/long")
    prefixes = tuple(f"{ROOT}/tests/{folder}/" for folder in folders)
    assert [path for path in ROOT.glob("tests/**/test_*.py") if not str(path).startswith(prefixes)] == []
