"""A daemon on a disk that takes its time: the real program, whose system calls last longer.

    python -m tests.support.delayed_disk DELAYS COMMAND...

`DELAYS` is a file with lines of a directory and seconds. What the device would have to do in a file below
that directory (a sync; a read or a write past the page cache) takes so much longer, each by itself, in the
thread that asked. The file is read at each access, so a disk becomes slow, and quick again, while the daemon
runs. Kernels with device-mapper have `delay` for this; few machines that run tests have that."""

from __future__ import annotations

import fcntl
import os
import runpy
import sys
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any


def wrapper(delays: Path) -> tuple[str, ...]:
    """For `LocalNode.wrapper`."""
    return (sys.executable, "-m", "tests.support.delayed_disk", str(delays))


def set_delays(delays: Path, seconds: Mapping[Path, float]) -> None:
    """All that are not named are quick."""
    part = delays.with_suffix(".part")
    part.write_text("".join(f"{directory.resolve()}\t{one}\n" for directory, one in seconds.items()))
    part.replace(delays)


def main() -> None:
    delays, command = Path(sys.argv[1]), sys.argv[2:]
    assert command[1] == "-m", command  # another Python would begin without the delays

    def wait(fd: int) -> None:
        path = os.readlink(f"/proc/self/fd/{fd}")
        for line in delays.read_text().splitlines():
            directory, _, seconds = line.partition("\t")
            if path.startswith(directory + "/"):
                time.sleep(float(seconds))

    def is_direct(fd: int) -> bool:
        return bool(fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_DIRECT)

    read = os.preadv

    def is_read_from_device(fd: int, buffers: Any, offset: int, flags: int = 0) -> bool:
        if flags or is_direct(fd):
            return not flags
        try:
            return read(fd, buffers, offset, os.RWF_NOWAIT) < sum(map(len, buffers))
        except OSError:
            return True  # the page cache has not all of it

    def slowed(call: Callable[..., Any], needs_device: Callable[..., bool]) -> Callable[..., Any]:
        def slow(fd: int, *others: Any) -> Any:
            if needs_device(fd, *others):
                wait(fd)
            return call(fd, *others)

        return slow

    os.fsync = slowed(os.fsync, lambda *_: True)
    os.fdatasync = slowed(os.fdatasync, lambda *_: True)
    os.pwritev = slowed(os.pwritev, lambda fd, *_: is_direct(fd))
    os.preadv = slowed(os.preadv, is_read_from_device)
    sys.argv = [command[2], *command[3:]]
    runpy.run_module(command[2], run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
