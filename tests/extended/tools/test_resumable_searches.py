"""`make mutants` and `make test-long` repeat no finished work on one commit."""

import os
import subprocess
import sys

import pytest

from tests.extended.tools.test_mutant_runner import CHECK, ORIGINAL, PATCH
from tests.search.mutants import trial
from tests.search.mutants.__main__ import main
from tests.support.paths import ROOT
from tests.support.result_log import ResultLog, read_git

LONG_TESTS = """
import os, pytest

@pytest.fixture
def teardown(name):
    yield
    assert os.environ["FAULT"] != f"teardown {name}"

@pytest.mark.parametrize("name", "abc")
def test_it(name, teardown):
    with open("build/ran", "a") as file:
        file.write(name)
    if os.environ["FAULT"] == f"kill {name}":
        os._exit(9)
"""


def commit(project, files):
    for name, text in files.items():
        (project / name).parent.mkdir(parents=True, exist_ok=True)
        (project / name).write_text(text)
    read_git(project, "add", ".")
    read_git(project, "-c", "user.name=test", "-c", "user.email=test@example.org", "commit", "-m", "Change")


@pytest.fixture
def project(tmp_path):
    read_git(tmp_path, "init")
    commit(tmp_path, {
        ".gitignore": "build\n__pycache__\n",
        "build/ran": "",
        "test_long.py": LONG_TESTS,
        "thing.py": ORIGINAL,
        "tests/unit/test_thing.py": CHECK,
        "tests/unit/test_other.py": CHECK,
        "patches/a.patch": PATCH.format(name="a", wrong="3 * x"),
        "patches/b.patch": PATCH.format(name="b", wrong="4 * x").replace("test_thing", "test_other"),
    })  # fmt: skip
    return tmp_path


def test_interrupted_mutants_resume_and_report_everything(project, monkeypatch, capsys):
    run_check, factors = trial.run_check, []

    def interrupt_third(killers, copy, seed):
        factors.append(int((copy.folder / "thing.py").read_text().split()[-3]))
        if len(factors) == 3:
            raise KeyboardInterrupt
        return run_check(killers, copy, seed)

    monkeypatch.setattr(trial, "run_check", interrupt_third)
    with pytest.raises(KeyboardInterrupt):
        main(["--jobs=1"], project, project / "patches")
    assert main(["--jobs=1"], project, project / "patches") == 0
    assert factors == [2, 3, 4, 4]
    summary = capsys.readouterr().out.splitlines()[-1]
    assert summary.startswith("2 of 2")
    assert summary.endswith(read_git(project, "rev-parse", "HEAD"))


def test_failing_baseline_check_spares_the_rest_of_its_batch(project, capsys):
    commit(project, {"tests/unit/test_other.py": CHECK.replace("== 4", "== 5")})
    assert main([], project, project / "patches") == 1
    summary, untried = capsys.readouterr().out.splitlines()[-2:]
    assert (summary[:6], untried[-3:]) == ("1 of 1", ": b")


@pytest.mark.parametrize(
    ("file", "names"), [("thing.py", "ab"), ("tests/unit/test_other.py", "b"), ("test_long.py", "")]
)
def test_changed_selects_by_source_and_killing_test(project, capsys, file, names):
    (project / file).write_text((project / file).read_text() + "\n")
    assert main(["--changed", "HEAD"], project, project / "patches") == 0
    assert [line.split()[2] for line in capsys.readouterr().out.splitlines() if "killed by" in line] == list(
        names
    )
    assert main(["--changed", "unknown"], project, project / "patches") == 2


def test_results_belong_to_one_unchanged_commit(project):
    log = ResultLog(project, "search")
    log.record("first", 1)
    [path] = project.glob("build/searches/*/*")
    path.write_text(path.read_text() + '\n["torn", ')
    log.record("second", 2)
    (project / "new.py").touch()
    log.check_source()
    log.record("third", 3)
    assert not ResultLog(project, "search").attempts
    (project / "new.py").unlink()
    assert ResultLog(project, "search").attempts == {"first": [1], "second": [2]}
    commit(project, {"new.py": ""})
    assert not ResultLog(project, "search").attempts


def test_long_tests_resume_and_report_earlier_failures(project):
    def run(fault, n_workers, *options):
        (project / "build/ran").write_text("")
        command = [sys.executable, "-m", "pytest", "-p", "xdist", f"-n{n_workers}", "test_long.py"]
        command += ["-p", "tests.support.resumable_run", "--resume=long", *options]
        variables = {"FAULT": fault, "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        result = subprocess.run(
            command, cwd=project, env=os.environ | variables, stdout=subprocess.PIPE, text=True, check=False
        )
        return result.returncode, (project / "build/ran").read_text(), result.stdout

    assert run("kill b", 0)[:2] == (9, "ab")
    assert run("teardown b", 1)[:2] == (1, "bc")
    assert run("", 1)[:2] == (0, "b")
    code, ran, report = run("", 1)
    assert (code, ran) == (0, "")
    assert "\nfailed, then passed: test_long.py::test_it[b]" in report
    assert "In total: 3 passed" in report
    assert run("", 1, "-k", "misspelled")[0] == pytest.ExitCode.NO_TESTS_COLLECTED
