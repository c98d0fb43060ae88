"""Idmapped mounts, as a container runtime creates them for a pod with its own user namespace."""

from __future__ import annotations

import ctypes
import os
import re
import struct
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from blockstore.gateway.fuse.mounting import unmount

SHIFT = 100_000
"""What the mapping adds to a stored ID."""
_OPEN_TREE, _MOVE_MOUNT, _MOUNT_SETATTR = 428, 429, 442
_AT_FDCWD, _AT_EMPTY_PATH, _CLONE, _FROM_DESCRIPTOR, _IDMAP = -100, 0x1000, 1, 4, 0x100000


def _call(*arguments: int | bytes) -> int:
    converted = [ctypes.c_long(value) if isinstance(value, int) else value for value in arguments]
    if (result := ctypes.CDLL(None, use_errno=True).syscall(*converted)) < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result


@contextmanager
def idmapped(source: Path, target: Path) -> Iterator[Path]:
    if tuple(map(int, re.findall(r"\d+", os.uname().release)[:2])) < (6, 12):
        pytest.skip("needs Linux 6.12")
    target.mkdir()
    command = ["unshare", "--user", "sh", "-c", "echo; read line"]
    with ExitStack() as stack:
        child = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        assert child.stdout.readline()
        for name in ("uid_map", "gid_map"):
            Path(f"/proc/{child.pid}/{name}").write_text(f"0 {SHIFT} 65536")
        users = stack.enter_context(open(f"/proc/{child.pid}/ns/user", "rb"))
        clone = _call(_OPEN_TREE, _AT_FDCWD, bytes(source), _CLONE | os.O_CLOEXEC)
        stack.callback(os.close, clone)
        change = struct.pack("4Q", _IDMAP, 0, 0, users.fileno())
        _call(_MOUNT_SETATTR, clone, b"", _AT_EMPTY_PATH, change, len(change))
        _call(_MOVE_MOUNT, clone, b"", _AT_FDCWD, bytes(target), _FROM_DESCRIPTOR)
    try:
        yield target
    finally:
        unmount(target, lazily=True)
