"""Run the real daemon with artificial disk latency.

    python -m tests.support.delayed_disk DELAYS COMMAND...

Each line of the file DELAYS holds a directory and a delay in seconds. Every call that needs the device for a
file under that directory (a sync, or I/O that the page cache does not serve) sleeps in the calling thread.
The file is read on each access, so delays can change while the daemon runs. The device-mapper target `delay`
does the same, but few test machines have it.
"""

from __future__ import annotations

import fcntl
import os
import runpy
import sys
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from blockstore.portability import read_cached


def wrapper(delays: Path) -> tuple[str, ...]:
    """Return the command prefix for `LocalNode.wrapper`."""
    return (sys.executable, "-m", "tests.support.delayed_disk", str(delays))


def set_delays(delays: Path, seconds: Mapping[Path, float]) -> None:
    """Set the delay of each directory. Other directories have none."""
    part = delays.with_suffix(".part")
    part.write_text("".join(f"{directory.resolve()}\t{delay}\n" for directory, delay in seconds.items()))
    part.replace(delays)


def main() -> None:
    delays, command = Path(sys.argv[1]), sys.argv[2:]
    assert command[1] == "-m", command  # the module must run in this patched interpreter

    def wait(fd: int) -> None:
        path = os.readlink(f"/proc/self/fd/{fd}")
        for line in delays.read_text().splitlines():
            directory, _, seconds = line.partition("\t")
            if path.startswith(directory + "/"):
                time.sleep(float(seconds))

    def is_direct(fd: int) -> bool:
        return bool(fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_DIRECT)

    def is_read_from_device(fd: int, buffers: Any, offset: int, flags: int = 0) -> bool:
        if flags or is_direct(fd):
            return not flags
        try:
            n_bytes = sum(map(len, buffers))
            return read_cached(fd, bytearray(n_bytes), offset) < n_bytes
        except OSError:
            return True  # not entirely in the page cache

    def slowed(call: Callable[..., Any], needs_device: Callable[..., bool]) -> Callable[..., Any]:
        def slow(fd: int, *args: Any) -> Any:
            if needs_device(fd, *args):
                wait(fd)
            return call(fd, *args)

        return slow

    os.fsync = slowed(os.fsync, lambda *_: True)
    os.fdatasync = slowed(os.fdatasync, lambda *_: True)
    os.pwritev = slowed(os.pwritev, lambda fd, *_: is_direct(fd))
    os.preadv = slowed(os.preadv, is_read_from_device)
    sys.argv = [command[2], *command[3:]]
    runpy.run_module(command[2], run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
