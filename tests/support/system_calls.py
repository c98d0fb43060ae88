"""System calls that some builds of Python, such as conda-forge's, lack."""

from __future__ import annotations

import ctypes
import os

SYS_PIDFD_SEND_SIGNAL = 424
SYS_PIDFD_OPEN = 434

_LIBC = ctypes.CDLL(None, use_errno=True)


def pidfd_open(pid: int) -> int:
    return _call(_LIBC.syscall, SYS_PIDFD_OPEN, pid, 0)


def pidfd_send_signal(pidfd: int, number: int) -> None:
    _call(_LIBC.syscall, SYS_PIDFD_SEND_SIGNAL, pidfd, number, 0, 0)


def copy_file_range(source, target, n_bytes, source_start=None, target_start=None):
    starts = [None if start is None else ctypes.c_int64(start) for start in (source_start, target_start)]
    source_at, target_at = (0 if start is None else ctypes.addressof(start) for start in starts)
    return _call(_LIBC.copy_file_range, source, source_at, target, target_at, n_bytes, 0)


def _call(function, *arguments: int) -> int:
    result = function(*map(ctypes.c_long, arguments))
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result
