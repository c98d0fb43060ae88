"""A pytest plugin that reports the CPU time of each test file, child processes included.

Each worker reads the CPU time of its process tree when it moves on to another file. The kernel adds the time
of an ended process to its parent when the parent waits for it, so only a process that outlives its parent is
missed. Collection is not counted.
"""

from __future__ import annotations

import os
from collections import Counter, defaultdict
from collections.abc import Generator
from contextlib import suppress
from pathlib import Path

import pytest

N_FILES_SHOWN = 30


def read_tree_cpu_seconds(root_pid: int) -> float:
    """Return the CPU time of a process and its descendants, both running and ended."""
    ticks: dict[int, int] = {}
    children = defaultdict(list)
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        with suppress(OSError):  # the process has ended
            fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
            ticks[pid] = sum(map(int, fields[11:15]))  # utime, stime, cutime and cstime
            children[int(fields[1])].append(pid)
    tree = [root_pid]
    for pid in tree:
        tree += children[pid]
    return sum(ticks[pid] for pid in tree) / os.sysconf("SC_CLK_TCK")


class CpuReport:
    """Prints the most expensive files, and writes the times of all files to `path`."""

    def __init__(self, path: Path) -> None:
        if path.suffix != ".txt":  # A test file that follows the option by mistake must not be overwritten.
            raise pytest.UsageError(f"--cpu-report needs the name of a .txt file, not {path}.")
        self._path = path
        self._counted_seconds = 0.0
        self._is_last_of_file = False
        self._cpu_seconds = Counter()
        self._real_seconds = Counter()

    def pytest_collection_finish(self) -> None:
        self._counted_seconds = read_tree_cpu_seconds(os.getpid())

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_protocol(self, item: pytest.Item, nextitem: pytest.Item | None) -> None:
        self._is_last_of_file = nextitem is None or nextitem.path != item.path

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        if report.when == "teardown" and self._is_last_of_file:
            total_seconds = read_tree_cpu_seconds(os.getpid())
            report.file_cpu_seconds = total_seconds - self._counted_seconds  # xdist sends it along
            self._counted_seconds = total_seconds
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._cpu_seconds[report.fspath] += getattr(report, "file_cpu_seconds", 0.0)
        self._real_seconds[report.fspath] += report.duration

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        if hasattr(terminalreporter.config, "workerinput"):
            return
        lines = [f"{'CPU s':>8} {'real s':>8}  file"] + [
            f"{seconds:8.1f} {self._real_seconds[file]:8.1f}  {file}"
            for file, seconds in self._cpu_seconds.most_common()
        ]
        self._path.parent.mkdir(parents=True, exist_ok=True)
        self._path.write_text("\n".join(lines) + "\n")
        terminalreporter.write_sep(
            "-", f"{self._cpu_seconds.total():.0f} CPU seconds; {self._path} lists all files"
        )
        terminalreporter.write_line("\n".join(lines[: N_FILES_SHOWN + 1]))
