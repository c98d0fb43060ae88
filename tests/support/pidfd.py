"""Process file descriptors. Some builds of Python, such as conda-forge's, lack the standard functions."""

from __future__ import annotations

import ctypes
import os

SYS_PIDFD_SEND_SIGNAL = 424
SYS_PIDFD_OPEN = 434

_LIBC = ctypes.CDLL(None, use_errno=True)


def pidfd_open(pid: int) -> int:
    return _call(SYS_PIDFD_OPEN, pid, 0)


def pidfd_send_signal(pidfd: int, number: int) -> None:
    _call(SYS_PIDFD_SEND_SIGNAL, pidfd, number, 0, 0)


def _call(*arguments: int) -> int:
    result = _LIBC.syscall(*map(ctypes.c_long, arguments))
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result
