"""Kills the processes of a test run when the run ends, even if pytest itself is killed.

The run sets an environment variable with a random name. Its descendants inherit the variable, including
those that start a session or lose their parent; only a child that is given an empty environment escapes.
The watchdog process waits on a pipe from pytest and then kills every process that has the variable.
"""

from __future__ import annotations

import os
import select
import signal
import subprocess
import sys
import time
from contextlib import suppress

from tests.support.paths import ROOT
from tests.support.system_calls import pidfd_open, pidfd_send_signal

KILL_SECONDS_MAX = 10
EMPTY_SCANS = 4
SCAN_PAUSE_SECONDS = 0.02


class Watchdog:
    """Covers every program that this process starts from now on."""

    def __init__(self) -> None:
        variable = f"TEST_RUN_{os.urandom(16).hex()}"
        self._process = subprocess.Popen(
            [sys.executable, "-E", "-S", "-m", __name__, variable],
            cwd=ROOT,
            stdin=subprocess.PIPE,
            start_new_session=True,
        )
        os.environ[variable] = "1"

    def kill_processes(self) -> None:
        """Return when the processes of the run have ended. Later calls do nothing."""
        if self._process.returncode is None:
            self._process.communicate(b"\n")  # closing is not enough: a fork may hold the pipe open


def _kill_marked(variable: str, deadline: float) -> int:
    """Kill the processes that have `variable`, wait for them, and return their number."""
    entry = f"{variable}=1".encode()
    killed = []
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with suppress(OSError):  # the process has ended, or belongs to another user
            pidfd = pidfd_open(int(pid))  # opened first, so that a reused pid is never signalled
            try:
                with open(f"/proc/{pid}/environ", "rb") as environment:
                    if entry in environment.read().split(b"\0"):
                        pidfd_send_signal(pidfd, signal.SIGKILL)
                        killed.append(os.dup(pidfd))
            finally:
                os.close(pidfd)
    for pidfd in killed:  # only now: a client of a mount may be unable to end before its server does
        select.select([pidfd], [], [], max(0, deadline - time.monotonic()))
        os.close(pidfd)
    return len(killed)


def main() -> None:
    os.read(0, 1)
    deadline = time.monotonic() + KILL_SECONDS_MAX
    # One scan can miss a process that forks, or whose environment is unreadable during an exec.
    empty_scans = 0
    while empty_scans < EMPTY_SCANS and time.monotonic() < deadline:
        empty_scans = 0 if _kill_marked(sys.argv[1], deadline) else empty_scans + 1
        time.sleep(SCAN_PAUSE_SECONDS)


if __name__ == "__main__":
    main()
