"""The space and repair benchmarks run to their end and report plausible figures."""

from __future__ import annotations

from pathlib import Path

import pytest

from blockstore_cli.bench import repair as bench_repair
from blockstore_cli.bench.command import MB
from tests.extended.processes.test_bench import run_bench


def test_space_benchmark_reports_plausible_figures(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    stats, _ = run_bench(capfd, "--space", 1_000, "--seconds", 0.1, "--dir", tmp_path)
    assert 1.5 < stats["disk_bytes"] / stats["put_bytes"] < 3.5, "overhead of parity and uncompacted data"
    assert stats["overwritten_disk_bytes"] >= 1.5 * stats["overwritten_bytes"]
    assert 2.9 < stats["written_bytes"] / stats["put_bytes"] < 5.5
    assert stats["system_written_bytes"] == 0 or stats["system_written_bytes"] > 2.5 * stats["put_bytes"]
    assert min(stats["objects_per_second"].values()) > 0
    assert {"get", "replicated_get", "read_many", "get_without_a_node"} <= stats["objects_per_second"].keys()
    assert not list(tmp_path.iterdir())


def test_repair_benchmark_repairs_two_disks_under_load(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bench_repair, "QUIET_SECONDS", 1.5)
    stats = bench_repair.measure_repair(100 * MB, 6, tmp_path)
    assert (stats["wrong"], stats["errors"]) == (0, [])
    assert len(stats["repairs"]) == 2
    for repair in stats["repairs"]:
        assert repair["written_bytes"] > 10 * MB
        assert repair["read_bytes"] <= 1.1 * repair["needed_bytes"]
    assert "disk 2" in bench_repair.format_repair_results(stats).lower()
