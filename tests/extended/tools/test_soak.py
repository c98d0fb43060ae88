"""The soak runner: time allocation, termination and failure reporting."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest
import trio

from tests.search import crash
from tests.search.soak import RECORDED_SEEDS, ROWS, Proof, exit_code, main, soak, verdict
from tests.support.crash.parallel import SUBJECTS
from tests.support.waiting import LIMIT_SECONDS


def proof(name: str, code: str, *, hang_minutes: float | None = None, share: float = 1.0) -> Proof:
    return Proof(name, ("-c", code), share=share, n_lines=2, hang_minutes=hang_minutes)


def test_the_proofs_of_a_row_share_its_minutes() -> None:
    for row in ROWS:
        assert sum(row_proof.share for row_proof in row) == pytest.approx(1.0)
    names = [row_proof.name for row in ROWS for row_proof in row]
    assert len(set(names)) == len(names)


def test_seeded_proofs_receive_their_share_of_minutes() -> None:
    seeded = Proof("p", ("-m", "x"), share=0.25, n_lines=1)
    assert seeded.command(60, 7)[1:] == ["-m", "x", "--minutes", "15"]
    assert proof("p", "pass", hang_minutes=1).command(60, 7)[1:] == ["-c", "pass"]


def test_first_seeds_are_derived_from_the_seed_of_the_run() -> None:
    proofs = [proof for row in ROWS for proof in row]
    assert {proof.name for proof in proofs if not proof.seed_option} == {"openings"}
    for proof in proofs:
        assert proof.command(60, 7) == proof.command(60, 7)
        assert (proof.command(60, 7) != proof.command(60, 8)) == bool(proof.seed_option)


async def test_failure_is_reported_with_the_tail_of_its_output(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    good = proof("good", "print('one'); print('two'); print('three')")
    bad = proof("bad", "print('seed 7'); raise SystemExit(1)")
    results = await soak([[good], [bad]], 1.0, tmp_path, 7)
    output = capsys.readouterr().out
    assert "   two\n   three" in output
    assert "one" not in output.replace("python -c print('one')", "")
    assert f"   seed 7\n   FAILED; all that it said is in {tmp_path / 'bad.log'}" in output
    assert verdict(results) == "1 of 2 proofs held; FAILED: bad."
    assert exit_code(results) == 1


def _runs(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()[0] != "Z"
    except OSError:
        return False


async def test_unfinished_search_fails_and_its_workers_are_stopped(tmp_path: Path) -> None:
    pause = "import signal; signal.pause()"
    begin = (
        f"import subprocess, sys; print(subprocess.Popen([sys.executable, '-c', {pause!r}]).pid, flush=True)"
    )
    forever = f"{begin}; {pause}"
    results = await soak([[proof("states", forever, hang_minutes=0.08)]], 10.0, tmp_path, 7)
    started = int((tmp_path / "states.log").read_text())
    with trio.fail_after(LIMIT_SECONDS):
        while _runs(started):  # the orphan is reaped shortly after its parent exits
            await trio.lowlevel.checkpoint()
    assert verdict(results) == "0 of 1 proofs held; FAILED: states."
    assert exit_code(results) == 1


@pytest.mark.parametrize("broken", [None, *SUBJECTS])
def test_crash_search_reports_each_subject_when_its_time_is_over(broken, monkeypatch, capsys):
    [search] = (proof for row in ROWS for proof in row if proof.name == "crash states")
    monkeypatch.setattr("sys.argv", [*search.command(0, 7)[2:], "--depth", "0"])
    if broken:
        monkeypatch.setattr(type(SUBJECTS[broken]), "recover", Mock(side_effect=AssertionError("lost write")))
    assert crash.main() == bool(broken)
    assert ("lost write" in capsys.readouterr().out) == bool(broken)


async def test_hanging_proof_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("tests.search.soak.GRACE_MINUTES", 0.005)
    results = await soak([[proof("hangs", "import signal; signal.pause()", share=0.0)]], 1.0, tmp_path, 7)
    assert verdict(results) == "0 of 1 proofs held; FAILED: hangs."
    assert exit_code(results) == 1


def test_recorded_seeds_run_first_and_must_finish(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    hanging = replace(RECORDED_SEEDS, arguments=("-c", "import signal; signal.pause()"), hang_minutes=0.001)
    monkeypatch.setattr("tests.search.soak.RECORDED_SEEDS", hanging)
    monkeypatch.setattr("tests.search.soak.ROWS", [[proof("search", "pass")]])
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.setattr("sys.argv", ["soak"])
    assert main() == 1
    output = capsys.readouterr().out
    assert output.index("== recorded seeds") < output.index("search: python")
    assert "1 of 2 proofs held; FAILED: recorded seeds." in output


def test_empty_run_fails() -> None:
    assert exit_code([]) == 1
