"""Finding out why a thread looks up `.snapshots`.

The kernel looks a name up before it creates it, and fails with EEXIST by itself if the lookup succeeds. FUSE
does not pass the reason for a lookup. The caller waits for the reply, so `/proc` shows its system call and
the path (proc_pid_syscall(5)). That needs the right to trace it, and a PID in the mount's namespace.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from enum import Enum
from pathlib import Path
from typing import NamedTuple

import trio

from blockstore.gateway.fuse.cache.nodes import SNAPSHOTS
from blockstore.models.tree import PATH_BYTES_MAX

AT_SYMLINK_NOFOLLOW = 0x100
SLEEP_SECONDS = 1.0
"""How long the caller may take to fall asleep after it has sent its request."""
POLL_SECONDS = 0.0002


class IntentKind(Enum):
    CREATE = "The call creates the name."
    PROBE = "The call is `lstat`, or opens the name as a file, as programs do before they create it."
    USE = "The call uses the directory, or a path through it."
    UNKNOWN = "The caller cannot be inspected."


class LookupIntent(NamedTuple):
    """The reason for a lookup.

    Attributes:
        next_name: What follows the path in the caller's memory. `mkdir -p` and `install -D` create each
            ancestor by cutting their path short in place, so this is the next component of their path.
    """

    kind: IntentKind
    next_name: bytes = b""


def _classify_open(flags: int) -> IntentKind:
    if flags & os.O_CREAT:
        return IntentKind.CREATE
    return IntentKind.USE if flags & os.O_DIRECTORY else IntentKind.PROBE


def _classify_stat(flags: int) -> IntentKind:
    return IntentKind.PROBE if flags & AT_SYMLINK_NOFOLLOW else IntentKind.USE


class _Call(NamedTuple):
    """The positions of a system call's path and flags, and the function that derives its intent."""

    path: int
    flags: int = 0
    classify: Callable[[int], IntentKind] = lambda flags: IntentKind.CREATE


_CALLS_BY_NAME = {  # with the numbers on x86-64 and on ARM64
    "open": (2, None, _Call(0, 1, _classify_open)),
    "openat": (257, 56, _Call(1, 2, _classify_open)),
    "openat2": (437, 437, _Call(1, classify=lambda flags: IntentKind.PROBE)),
    "creat": (85, None, _Call(0)),
    "mkdir": (83, None, _Call(0)),
    "mkdirat": (258, 34, _Call(1)),
    "mknod": (133, None, _Call(0)),
    "mknodat": (259, 33, _Call(1)),
    "link": (86, None, _Call(1)),
    "linkat": (265, 37, _Call(3)),
    "symlink": (88, None, _Call(1)),
    "symlinkat": (266, 36, _Call(2)),
    "rename": (82, None, _Call(1)),
    "renameat": (264, 38, _Call(3)),
    "renameat2": (316, 276, _Call(3)),
    "lstat": (6, None, _Call(0, classify=lambda flags: IntentKind.PROBE)),
    "newfstatat": (262, 79, _Call(1, 3, _classify_stat)),
    "statx": (332, 291, _Call(1, 2, _classify_stat)),
}
_CALLS = {
    "x86_64": {number: call for number, _, call in _CALLS_BY_NAME.values()},
    "aarch64": {number: call for _, number, call in _CALLS_BY_NAME.values() if number is not None},
}.get(os.uname().machine)


async def read_intent(thread: int) -> LookupIntent:
    """Return the intent of a thread that is waiting for a lookup of `.snapshots`."""
    if not thread:
        return LookupIntent(IntentKind.UNKNOWN)
    # The reads take the caller's locks, which another thread may hold while it waits for this mount.
    return await trio.to_thread.run_sync(_read_intent, thread, abandon_on_cancel=True)


def _read_intent(thread: int) -> LookupIntent:
    try:
        if _CALLS is None or not (registers := _read_registers(thread)):
            return LookupIntent(IntentKind.UNKNOWN)
        call, arguments = _CALLS.get(registers[0]), registers[1:]
        if call is None or (kind := call.classify(arguments[call.flags])) is IntentKind.USE:
            return LookupIntent(IntentKind.USE)
        with Path(f"/proc/{thread}/mem").open("rb", buffering=0) as memory:
            text = os.pread(memory.fileno(), PATH_BYTES_MAX, arguments[call.path])
    except OSError, OverflowError:
        return LookupIntent(IntentKind.UNKNOWN)
    path, _, following = text.partition(b"\0")
    if path.rstrip(b"/").rpartition(b"/")[2] != SNAPSHOTS:
        return LookupIntent(IntentKind.USE)
    return LookupIntent(kind, following.partition(b"\0")[0].partition(b"/")[0])


def _read_registers(thread: int) -> list[int]:
    """Return the number and arguments of a thread's system call, or nothing if it is not in one."""
    deadline = time.monotonic() + SLEEP_SECONDS
    while (fields := Path(f"/proc/{thread}/syscall").read_bytes().split()) == [b"running"]:
        if time.monotonic() > deadline:
            return []
        time.sleep(POLL_SECONDS)
    registers = [int(field, 0) for field in fields]
    is_user_thread = len(registers) > 3 and registers[-1] != 0  # the last one is the program counter
    return registers if is_user_thread else []
