"""The limits on a host's memory and disk, with cgroups of version 1 or 2.

Version 1 throttles the I/O that the daemon starts, including its syncs, but not the kernel's own writeback.
"""

from __future__ import annotations

import os
import signal
import time
from contextlib import ExitStack, suppress
from pathlib import Path

ROOT = Path("/sys/fs/cgroup")
EXIT_SECONDS_MAX = 30.0


def _remove_group(group: Path) -> None:
    """Remove a host's cgroup. The jobs that its daemon has started may still be in it."""
    deadline = time.monotonic() + EXIT_SECONDS_MAX
    while (pids := (group / "cgroup.procs").read_text().split()) and time.monotonic() < deadline:
        for pid in filter(None, map(int, pids)):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        time.sleep(0.1)
    group.rmdir()


class HostLimits:
    """New cgroups for one host, which are removed when `stack` closes."""

    def __init__(self, stack: ExitStack, host: int, memory_bytes: int) -> None:
        name = f"blockstore-endurance-{os.getpid()}-{host}"
        self._is_unified = (ROOT / "cgroup.controllers").exists()
        if self._is_unified:
            (ROOT / "cgroup.subtree_control").write_text("+io +memory")
            self._memory = self._io = ROOT / name
        else:
            own = dict(line.split(":", 2)[1:] for line in Path("/proc/self/cgroup").read_text().splitlines())
            self._memory, self._io = (ROOT / kind / own[kind][1:] / name for kind in ("memory", "blkio"))
        for group in {self._memory, self._io}:
            group.mkdir()
            stack.callback(_remove_group, group)
        (self._memory / ("memory.max" if self._is_unified else "memory.limit_in_bytes")).write_text(
            str(memory_bytes)
        )

    @property
    def wrapper(self) -> tuple[str, ...]:
        """The command prefix that runs a command within the limits."""
        script = 'echo $$ >"$0/cgroup.procs" && echo $$ >"$1/cgroup.procs" && shift && exec "$@"'
        return ("sh", "-c", script, str(self._memory), str(self._io))

    def throttle(self, device: str, iops: int, rate: int) -> None:
        """Limit the operations and the bytes per second on the device `MAJOR:MINOR`."""
        if self._is_unified:
            (self._io / "io.max").write_text(f"{device} riops={iops} wiops={iops} rbps={rate} wbps={rate}")
            return
        for direction in ("read", "write"):
            for unit, limit in (("iops", iops), ("bps", rate)):
                (self._io / f"blkio.throttle.{direction}_{unit}_device").write_text(f"{device} {limit}")
