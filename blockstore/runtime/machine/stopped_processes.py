"""Telling a process that a signal or a debugger has stopped from one that is only slow (proc_pid_stat(5))."""

from __future__ import annotations

from pathlib import Path


class StopDetector:
    """Compares looks at a process, because a CPU limiter stops it only most of the time."""

    def __init__(self) -> None:
        self._pid, self._cpu_ticks = 0, 0

    def is_stopped(self, pid: int) -> bool:
        """Return True if the process is stopped, unless it has run since the previous look.

        A process that has exited, or is invisible from this one, does not count as stopped.
        """
        try:
            fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
        except OSError:
            return False
        state, cpu_ticks = fields[0], int(fields[11]) + int(fields[12])
        has_run = pid == self._pid and cpu_ticks != self._cpu_ticks
        self._pid, self._cpu_ticks = pid, cpu_ticks
        return state in (b"T", b"t") and not has_run
