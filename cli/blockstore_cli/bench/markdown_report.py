"""Markdown report of benchmark results (`bench --report`).

Writes, including all replicas and parity fragments, are compared with the disk baseline. Reads are compared
with TCP over loopback. Small requests are CPU-bound and stay far below both.
"""

from __future__ import annotations

import importlib.metadata
import subprocess
from contextlib import suppress
from datetime import date
from pathlib import Path
from typing import Any

from blockstore.ids import KiB, MiB

MB = 1_000_000
WRITE_AMPLIFICATION = {"replicated(3)": 3.0, "ec(4,2)": 1.5}
"""Bytes written to disk per byte of user data, by policy."""


def format_markdown(results: dict[str, Any]) -> str:
    """Render the throughput benchmark's results as a Markdown document."""
    baseline, machine = results["raw"], results["machine"]
    cached, direct = (
        baseline[f"disk_write_fdatasync{suffix}_bytes_per_second"] for suffix in ("", "_direct")
    )
    disk = max(cached, direct)
    loopback = baseline["loopback_tcp_bytes_per_second"]
    lines = [
        "# Benchmark results",
        "",
        (
            f"Measured with `blockstore bench` on {date.today().isoformat()}, at {source_version()}. "
            f"{results['nodes']} nodes and the client shared one machine with {machine['cpus']} cores "
            f"and one disk: {machine['system']}, Python {machine['python']}."
        ),
        "",
        (
            f"Each figure is the median of {results['runs']} runs of {results['seconds_per_run']:g} s. Every "
            "write was synced before it was acknowledged, and reads used a warm page cache. Scenarios that "
            "contain `tls` use the default configuration. Those that contain `plain` run without TLS, which "
            "is possible only on loopback. The client used TCP and read no node's files, like a remote "
            "client, except in scenarios that end in `same-machine`. "
            "To repeat a scenario, run `blockstore bench --only 'NAME'`."
        ),
        "",
        "| Baseline | Result |",
        "| --- | ---: |",
        f"| disk, 4 MiB writes, each synced | {cached / MB:,.0f} MB/s |",
        f"| disk, the same with O_DIRECT | {direct / MB:,.0f} MB/s |",
        f"| disk, 4 KiB writes, each synced | {baseline['disk_syncs_per_second']:,}/s |",
        f"| TCP over loopback | {loopback / MB:,.0f} MB/s |",
        "",
        (
            "The last column compares writes (including all replicas) with the disk baseline, and reads "
            "with the TCP baseline. `same-machine` reads can exceed 100% because the client reads the "
            "nodes' files directly."
        ),
        "",
        "| Scenario | Median | Range | Share of baseline |",
        "| --- | ---: | ---: | ---: |",
    ]
    for result in results["results"]:
        is_write = result["operation"] in ("put", "device write")
        rate = result["bytes_per_second"]
        share = rate * WRITE_AMPLIFICATION[result["policy"]] / disk if is_write else rate / loopback
        median, low, high = (
            _format_rate(result["size_bytes"], result[key])
            for key in ("per_second", "per_second_min", "per_second_max")
        )
        lines.append(f"| `{_scenario_name(result)}` | {median} | {low} to {high} | {share:.0%} |")
    return "\n".join(lines) + "\n"


def _scenario_name(result: dict[str, Any]) -> str:
    """Return the scenario's name in the form that --only accepts."""
    n_bytes = result["size_bytes"]
    size = f"{n_bytes // MiB} MiB" if n_bytes >= MiB else f"{n_bytes // KiB} KiB"
    name = f"{result['operation']} {size} {result['policy']} x{result['in_flight']} {result['security']}"
    return name if result["client"] == "remote" else f"{name} {result['client']}"


def _format_rate(n_bytes: int, per_second: float) -> str:
    """Format a rate in MB/s for sizes of 1 MiB or more, and in operations per second otherwise."""
    return f"{per_second * n_bytes / MB:,.0f} MB/s" if n_bytes >= MiB else f"{per_second:,.0f}/s"


def source_version() -> str:
    """Describe the running code: its commit in a Git checkout, and otherwise its release."""
    root = Path(__file__).parents[3]
    if (root / ".git").exists():
        with suppress(OSError, subprocess.SubprocessError):
            changed = _git(root, "status", "--porcelain", "--", "blockstore", "cli")
            commit = _git(root, "rev-parse", "--short=10", "HEAD")
            return f"commit {commit}{' with changes' if changed else ''}"
    return f"release {importlib.metadata.version('blockstore')}"


def _git(root: Path, *arguments: str) -> str:
    """Run a git command in `root` and return its stripped output."""
    command = ["git", "-C", str(root), *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=10, check=True).stdout.strip()
