"""The soak runner: time allocation, termination and failure reporting."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
import trio

from tests.search.soak import RECORDED_SEEDS, ROWS, Proof, exit_code, main, soak, verdict
from tests.support.waiting import LIMIT_SECONDS


def proof(name: str, code: str, *, takes_minutes: bool = True, share: float = 1.0) -> Proof:
    return Proof(name, ("-c", code), share=share, n_lines=2, takes_minutes=takes_minutes)


def test_the_proofs_of_a_row_share_its_minutes() -> None:
    for row in ROWS:
        assert sum(row_proof.share for row_proof in row) == pytest.approx(1.0)
    names = [row_proof.name for row in ROWS for row_proof in row]
    assert len(set(names)) == len(names)


def test_seeded_proofs_receive_their_share_of_minutes() -> None:
    seeded = Proof("p", ("-m", "x"), share=0.25, n_lines=1)
    assert seeded.command(60, 7)[1:] == ["-m", "x", "--minutes", "15"]
    assert proof("p", "pass", takes_minutes=False).command(60, 7)[1:] == ["-c", "pass"]


def test_first_seeds_are_derived_from_the_seed_of_the_run() -> None:
    proofs = [proof for row in ROWS for proof in row]
    assert {proof.name for proof in proofs if not proof.seed_option} == {"openings", "crash states"}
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


async def test_unfinished_exhaustive_search_is_stopped_and_reported(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    pause = "import signal; signal.pause()"
    begin = (
        f"import subprocess, sys; print(subprocess.Popen([sys.executable, '-c', {pause!r}]).pid, flush=True)"
    )
    forever = f"{begin}; {pause}"
    results = await soak([[proof("states", forever, takes_minutes=False, share=0.008)]], 10.0, tmp_path, 7)
    started = int((tmp_path / "states.log").read_text())
    with trio.fail_after(LIMIT_SECONDS):
        while _runs(started):  # the orphan is reaped shortly after its parent exits
            await trio.lowlevel.checkpoint()
    assert "Stopped when its time was over: not all was tried." in capsys.readouterr().out
    assert verdict(results) == "0 of 1 proofs held; not all tried: states."
    assert exit_code(results) == 0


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
