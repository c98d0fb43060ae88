"""`blockstore demo` completes without lost, rejected or corrupted writes."""

from __future__ import annotations

import json
import subprocess
import sys

GAP_SECONDS_MAX = 30.0
"""The timeout of a request. The target of 3 s applies only to an idle machine."""


def test_demo_loses_no_data() -> None:
    command = [sys.executable, "-m", "blockstore_cli.main", "demo", "--json", "--seed", "7"]
    result = subprocess.run(command, capture_output=True, text=True, timeout=280, check=False)
    assert result.returncode == 0, result.stderr
    report = json.loads(result.stdout)
    assert report["nodes"] >= 6
    assert (report["wrong"], report["refused"]) == ([], 0)
    put, put_again, *_ = report["phases"]
    assert min(put["objects"], put_again["objects"]) >= 2_000
    assert min(put["bytes"], put_again["bytes"]) >= 30 << 20
    verified = [phase for phase in report["phases"] if phase["what"].startswith("verified")]
    # Current data and a snapshot of two buckets, with the daemon down and after its restart.
    assert len(verified) == 8
    assert report["acknowledged_while_killed"] > 0
    # A bound on real time: a longer outage would fail calls that use the default timeout.
    assert report["longest_gap_seconds"] < GAP_SECONDS_MAX
    assert "fully redundant" in report["sentence"]
