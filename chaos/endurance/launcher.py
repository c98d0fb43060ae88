"""Runs a daemon with a fast calendar: `python launcher.py CALENDAR python -m MODULE ARGUMENT...`.

Schedules, expiry and scrubs count in days. The daemon's wall clock is therefore ahead by the number of days
in the first byte of the file CALENDAR, which all daemons map. Timeouts and leases use the monotonic clock.
"""

from __future__ import annotations

import mmap
import runpy
import sys
import time


def main() -> None:
    _, path, _, _, *sys.argv = sys.argv
    with open(path, "rb") as file:
        calendar = mmap.mmap(file.fileno(), 1, access=mmap.ACCESS_READ)
    from blockstore.runtime.loop.real_clock import RealClock

    RealClock.wall = lambda self: time.time() + 86_400 * calendar[0]  # type: ignore[method-assign]
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
