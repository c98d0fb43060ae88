"""Interruption of pending FUSE requests whose calling process was killed.

The kernel blocks a process until its request gets a reply, even if the process is killed. It sends INTERRUPT
for the first signal of any kind, but not for later signals, nor while it closes the files of a killed
process. This module therefore reads the pending signals from `/proc`.

A fatal signal ends the call with EINTR, which the process never sees. The operation still runs to completion,
as if the process had been killed slightly later, so it is never left half done. Other signals wait for the
reply, so processes that use timers get no error during a failover. Any signal interrupts a wait for a lock,
as POSIX requires.
"""

from __future__ import annotations

import signal
from collections.abc import Callable
from pathlib import Path

import trio

from blockstore.gateway.fuse import protocol
from blockstore.gateway.fuse.protocol import FuseOp, FuseRequest

CHECK_SECONDS = 0.5
"""Interval at which the callers of slow requests are checked for fatal signals."""

_HARMLESS = {
    signal.SIGCHLD, signal.SIGCONT, signal.SIGSTOP, signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU,
    signal.SIGURG, signal.SIGWINCH,
}  # fmt: skip
"""Signals whose default action does not terminate the process."""
_FATAL = sum(1 << (number - 1) for number in range(1, 65) if number not in _HARMLESS)
_KILL = 1 << (signal.SIGKILL - 1)
_WAS_KILLED, _DUMPS_CORE = 0x400, 0x200
"""Linux's `PF_SIGNALED` and `PF_DUMPCORE`. A process that is dumping core still needs its replies."""


def is_dying(stat: bytes, status: bytes) -> bool:
    """Return True if a thread was killed or has a fatal signal pending, given its `/proc/PID` files."""
    flags = int(stat.rpartition(b")")[2].split()[6])
    if flags & (_WAS_KILLED | _DUMPS_CORE) == _WAS_KILLED:
        return True
    masks = {
        name: int(value, 16)
        for name, _, value in (line.partition(b":") for line in status.splitlines())
        if name in (b"SigPnd", b"ShdPnd", b"SigBlk", b"SigIgn", b"SigCgt")
    }
    pending = masks[b"SigPnd"] | masks[b"ShdPnd"]
    handled = masks[b"SigBlk"] | masks[b"SigIgn"] | masks[b"SigCgt"]
    return bool(pending & (_KILL | _FATAL & ~handled))


def _has_been_killed(thread: int) -> bool:
    """Return True if the thread is known to be dying.

    The state can be unknown because the thread is in another PID namespace or `/proc` is not readable.
    """
    proc_dir = Path(f"/proc/{thread}")
    try:
        return bool(thread) and is_dying((proc_dir / "stat").read_bytes(), (proc_dir / "status").read_bytes())
    except OSError, LookupError:
        return False


class PendingFuseRequest:
    """A request that is in progress. Cancelling `scope` interrupts its wait for a lock."""

    __slots__ = ("is_over", "request", "scope", "since")

    def __init__(self, request: FuseRequest) -> None:
        self.request, self.since = request, trio.current_time()
        self.scope = trio.CancelScope()
        self.is_over = False  # the caller was killed and no longer waits for the reply


class InterruptMonitor:
    def __init__(self, refuse: Callable[[int], None]) -> None:
        """Create an empty table. `refuse` replies with EINTR to the request with the given ID."""
        self._refuse = refuse
        self._calls: dict[int, PendingFuseRequest] = {}

    def begin(self, request: FuseRequest) -> PendingFuseRequest:
        """Register a request. Call this before its task starts, because INTERRUPT may arrive first."""
        call = self._calls[request.unique] = PendingFuseRequest(request)
        return call

    def end(self, call: PendingFuseRequest) -> None:
        """Stop monitoring a finished request."""
        del self._calls[call.request.unique]

    def interrupt(self, request: FuseRequest) -> None:
        """Handle an INTERRUPT request, which means that a caller received a signal."""
        call = self._calls.get(protocol.INTERRUPT_IN.unpack_from(request.body)[0])
        if call is not None:
            if call.request.op == FuseOp.SETLKW:
                call.scope.cancel()
            self._abort_if_killed(call)

    async def monitor(self) -> None:
        """Periodically abort slow requests whose callers were killed."""
        while True:
            await trio.sleep(CHECK_SECONDS)
            before = trio.current_time() - CHECK_SECONDS
            for call in list(self._calls.values()):
                if call.since <= before:
                    self._abort_if_killed(call)

    def _abort_if_killed(self, call: PendingFuseRequest) -> None:
        """Cancel and fail the request if its calling process has been killed."""
        if not call.is_over and _has_been_killed(call.request.pid):
            call.is_over = True
            call.scope.cancel()
            self._refuse(call.request.unique)
