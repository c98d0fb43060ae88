"""`blockstore bench` on a temporary cluster: its report and its cleanup."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import pytest

from blockstore_cli import main
from blockstore_cli.bench import objects


def run_bench(capfd: pytest.CaptureFixture[str], *arguments: object) -> tuple[dict[str, Any], str]:
    """Run the benchmark and return its JSON report and its progress output."""
    code = main.run(["bench", "--json", *map(str, arguments)])
    output = capfd.readouterr()
    assert code == 0, output.err
    return json.loads(output.out), output.err


def test_object_benchmark_survives_owner_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(objects, "ROUNDS", 5)
    began = time.monotonic()
    report, progress = run_bench(capfd, "--objects", 1_000, "--dir", tmp_path)
    assert (report["objects"], report["nodes"], report["object_bytes"]) == (1_000, 6, 1_024)
    assert (report["keys_after_restart"], report["wrong"]) == (2_000, 0)
    assert len(report["puts_per_second"]) == 2
    assert min(*report["puts_per_second"], report["batched_per_second"]) > 0
    assert min(*report["at_few"].values(), *report["at_all"].values()) > 0
    assert report["owner_rss_bytes"] > 2**24
    assert 0 < report["restart_to_first_answer_seconds"] < time.monotonic() - began
    assert "1,000 objects:" in progress, "progress must be reported"
    assert not list(tmp_path.iterdir())


def test_ctrl_c_removes_temporary_cluster(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "blockstore_cli.main", "bench", "--objects", "1000", "--dir", tmp_path]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as running:
        assert running.stderr is not None
        assert "objects" in running.stderr.readline()  # The benchmark has started.
        running.send_signal(signal.SIGINT)
        stdout, stderr = running.communicate(timeout=60)
    assert running.returncode == 130, stderr
    assert (stdout, stderr.splitlines()[-1]) == ("", "Interrupted.")
    assert "Traceback" not in stderr
    assert not list(tmp_path.iterdir())
