"""Run a daemon whose data disk writes at a limited rate, through one queue.

    python modeled_disk.py DISK COMMAND...

Reads are not delayed. This file runs by path, so that the daemon can come from any source tree.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import runpy
import sys
import threading
import time
from pathlib import Path
from typing import Any


class DiskModel(ctypes.Structure):
    """The state that the benchmark and a daemon share. A rate of zero is unlimited."""

    _fields_ = (
        ("bytes_per_second", ctypes.c_int64),
        ("written_bytes", ctypes.c_int64),
        ("is_hung", ctypes.c_bool),
    )


def open_model(disk: Path) -> DiskModel:
    with disk.with_suffix(".model").open("a+b") as file:
        file.truncate(ctypes.sizeof(DiskModel))
        return DiskModel.from_buffer(mmap.mmap(file.fileno(), 0))


def main() -> None:
    disk, command = Path(sys.argv[1]), sys.argv[2:]
    assert command[1] == "-m", command  # The module must run in this patched interpreter.
    model, lock, write = open_model(disk), threading.Lock(), os.pwritev
    busy_until = 0.0

    def write_slowly(fd: int, /, *args: Any, **kwargs: Any) -> int:
        nonlocal busy_until
        if not os.readlink(f"/proc/self/fd/{fd}").startswith(f"{disk}/"):
            return write(fd, *args, **kwargs)
        while model.is_hung:
            time.sleep(0.05)
        start = time.monotonic()
        n_bytes = write(fd, *args, **kwargs)
        with lock:
            model.written_bytes += n_bytes
            rate = model.bytes_per_second
            end = busy_until = max(busy_until, start) + n_bytes / rate if rate else 0.0
        time.sleep(max(0.0, end - time.monotonic()))
        return n_bytes

    os.pwritev = write_slowly
    sys.argv = command[2:]
    runpy.run_module(command[2], run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
