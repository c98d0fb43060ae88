"""Running the workloads on one source tree, and summing the counts of all their processes.

Time passes for those processes only while all of their threads sleep. A busy machine or a slow disk therefore
causes no heartbeat, hedge or timeout, but an operation that waits for a timer still completes.
"""

from __future__ import annotations

import json
import os
import select
import shutil
import socket
import struct
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.cost import probe

IDLE_SECONDS = 0.01
"""How long no thread may have run before the processes count as idle."""
STALLED_SECONDS = 0.3
"""The same before the clock moves during a count. A transfer may be waiting for a timer of TCP."""
STEP_SECONDS_MAX = 0.05
"""The largest step of the clock. ZeroMQ and thread locks use the real one, and must not fall far behind."""
HANG_SECONDS = 600


class OperationCost(NamedTuple):
    """The mean counts of one operation."""

    totals: dict[str, float]
    functions: dict[str, float]  # bytecodes by function name


class MeterFailed(Exception):
    """The workloads gave no valid result."""


class _ProbedProcesses:
    """The connections to the probes, and the clock that they share."""

    def __init__(self, path: Path) -> None:
        self._listener = socket.create_server(str(path), family=socket.AF_UNIX)
        self._connections: dict[int, socket.socket] = {}
        self._now = 1_000.0
        self._wall_offset = time.time() - self._now

    def close(self) -> None:
        """Close the connections, which ends the processes."""
        for connection in (self._listener, *self._connections.values()):
            connection.close()

    def ask(self, *command: object) -> list[Any]:
        """Return the answer of each process, and forget those that have exited."""
        answers = []
        for pid, connection in list(self._connections.items()):
            try:
                connection.sendall(json.dumps(command).encode() + b"\n")
                with connection.makefile("rb") as lines:
                    answers.append(json.loads(lines.readline()))
            except ConnectionError, json.JSONDecodeError:
                self._connections.pop(pid).close()
        return answers

    def wait_until_idle(self, seconds: float, deadline: float) -> None:
        previous = None
        while (current := self._sample_threads()) is None or current != previous:
            if time.monotonic() > deadline:
                raise MeterFailed(f"A workload did not end within {HANG_SECONDS} s.")
            previous = current
            if select.select([self._listener], [], [], seconds if current else IDLE_SECONDS)[0]:
                self._accept()

    def advance(self, *, is_counting: bool) -> None:
        """Move the clock by one step. While counting, stop just after the next timer."""
        deadlines = self.ask("deadline") if is_counting else []
        self._now = max(self._now, min([*deadlines, self._now + STEP_SECONDS_MAX])) + 1e-4
        self.ask("advance", self._now)

    def _accept(self) -> None:
        connection, _ = self._listener.accept()
        pid, _, _ = struct.unpack("3i", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
        connection.settimeout(HANG_SECONDS)
        connection.sendall(json.dumps([self._now, self._wall_offset]).encode() + b"\n")
        if pid in self._connections:  # It has called exec.
            self._connections[pid].close()
        self._connections[pid] = connection

    def _sample_threads(self) -> list[str] | None:
        """Return each thread's count of context switches, or None if one runs or waits for a disk."""
        switches = []
        for pid in map(str, self._connections):
            with suppress(FileNotFoundError, ProcessLookupError):
                for thread in Path("/proc", pid, "task").iterdir():
                    status = (thread / "status").read_text()
                    if status.partition("State:\t")[2][0] in "RD":
                        return None
                    switches.append(status.partition("voluntary_ctxt_switches")[2])
        return switches


def measure(source: Path, groups: Sequence[str]) -> Iterator[tuple[str, OperationCost]]:
    """Run groups of `workloads.py` with the packages in `source`, and yield each workload's name and cost."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="cost-")))
        shutil.copy(probe.__file__, folder / "sitecustomize.py")
        stack.enter_context(running := ExitStack())  # The worker is awaited after its probe has ended it.
        processes = stack.enter_context(closing(_ProbedProcesses(folder / probe.SOCKET_NAME)))
        worker = running.enter_context(_start_worker(source, folder, groups))
        while begun := _run_until_message(worker, processes, is_counting=False):
            name, n_operations = json.loads(begun)
            n_processes = len(processes.ask("begin"))
            print(file=worker.stdin, flush=True)
            has_finished = _run_until_message(worker, processes, is_counting=True)
            if not has_finished or len(answers := processes.ask("end")) != n_processes:
                raise MeterFailed(f"A process started or ended during {name!r}.")
            print(file=worker.stdin, flush=True)
            yield name, OperationCost(*(_mean(counts, n_operations) for counts in zip(*answers, strict=True)))
        if worker.wait(HANG_SECONDS):
            raise MeterFailed(f"The workloads exited with {worker.returncode}.")


def _start_worker(source: Path, folder: Path, groups: Sequence[str]) -> subprocess.Popen[str]:
    """Start the workloads on one CPU without preemption at wake-ups, so that events keep their order."""
    environment = {
        name: value for name, value in os.environ.items() if not name.startswith(("BLOCKSTORE", "PYTHON"))
    }
    path = os.pathsep.join(map(str, (folder, source, source / "cli")))
    environment |= {"PYTHONPATH": path, "PYTHONHASHSEED": "0", "PYTHONSAFEPATH": "1", "HOME": str(folder)}
    command = ["taskset", "--cpu-list", str(min(os.sched_getaffinity(0))), "chrt", "--batch", "0"]
    command += [sys.executable, str(Path(__file__).with_name("workloads.py")), *groups]
    return subprocess.Popen(
        command, cwd=folder, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    )


def _run_until_message(
    worker: subprocess.Popen[str], processes: _ProbedProcesses, *, is_counting: bool
) -> str:
    """Drive the clock until the worker has printed a line and all work has ended. Return "" if it exits."""
    assert worker.stdout is not None
    deadline = time.monotonic() + HANG_SECONDS
    while True:
        processes.wait_until_idle(STALLED_SECONDS if is_counting else IDLE_SECONDS, deadline)
        if select.select([worker.stdout], [], [], 0)[0]:
            return worker.stdout.readline()
        processes.advance(is_counting=is_counting)


def _mean(counts: Sequence[dict[str, int]], n_operations: int) -> dict[str, float]:
    total = Counter[str]()
    for count in counts:
        total.update(count)
    return {name: value / n_operations for name, value in total.items()}
