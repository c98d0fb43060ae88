"""The instruments inside each measured process, which imports a copy of this file as `sitecustomize`.

The probe counts, and it replaces the process's clocks with one that only the meter advances. It uses only the
standard library, so it works with the source of any commit. Its own code is not counted.
"""

from __future__ import annotations

import _thread
import json
import math
import os
import select
import socket
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

SOCKET_NAME = "meter.sock"

Tracer = Callable[[FrameType, str, object], Any]

_real_epoll = select.epoll
_alarms = threading.local()


class SteppedClock:
    """The meter's time, and the event loops that wait for it."""

    def __init__(self, now: float, wall_offset: float) -> None:
        self.now, self._wall_offset = now, wall_offset
        self.deadlines: dict[int, float] = {}  # by the eventfd that wakes the loop

    def install(self) -> None:
        for name in ("monotonic", "perf_counter", "clock_gettime"):
            setattr(time, name, self._read)
        vars(time).update(time=lambda: self.now + self._wall_offset, sleep=self.wait)
        import_module("selectors")  # Its callers wait for real processes, so it keeps the real epoll.
        vars(select).update(epoll=lambda: _SteppedEpoll(self))

    def _read(self, *_: object) -> float:
        self.now += 1e-9  # A loop that sleeps for a rounding error must end.
        return self.now

    def advance(self, now: float) -> None:
        self.now = max(self.now, now)
        for alarm, deadline in self.deadlines.copy().items():
            if deadline <= self.now:
                os.eventfd_write(alarm, 1)

    def wait(self, seconds: float, *descriptors: int) -> None:
        """Block until the clock has advanced by `seconds`, or a descriptor is readable."""
        if not hasattr(_alarms, "fd"):
            _alarms.fd = os.eventfd(0)  # It is never closed, because `advance` may be about to write to it.
        deadline = self.deadlines[_alarms.fd] = self.now + seconds
        try:
            while self.now < deadline and select.select([_alarms.fd, *descriptors], [], [])[0] == [
                _alarms.fd
            ]:
                os.eventfd_read(_alarms.fd)
        finally:
            del self.deadlines[_alarms.fd]


class _SteppedEpoll:
    """An epoll object whose timeouts follow the stepped clock."""

    def __init__(self, clock: SteppedClock) -> None:
        self._clock, self._epoll = clock, _real_epoll()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._epoll, name)

    def poll(self, timeout: float | None = None, maxevents: int = -1) -> list[tuple[int, int]]:
        if timeout != 0:
            seconds = math.inf if timeout is None or timeout < 0 else max(timeout, 1e-6)
            self._clock.wait(seconds, self._epoll.fileno())
        return self._epoll.poll(0, maxevents)


class _FunctionCounter:
    """The bytecodes that one function has executed."""

    def __init__(self, code: CodeType) -> None:
        self.code, self.n_bytecodes = code, 0
        self.decodes_frames = code.co_name == "decode" and code.co_filename.endswith("codec/frame.py")

    def trace(self, frame: FrameType, event: str, argument: object) -> None:
        self.n_bytecodes += event == "opcode"


class ProcessCounters:
    """What all threads of this process do between `begin` and `end`."""

    def __init__(self) -> None:
        self._is_counting = False
        self._functions: dict[int, _FunctionCounter] = {}
        self._totals = {"frames": 0, "frame_bytes": 0, "syncs": 0, "written_bytes": 0}

    def install(self) -> None:
        for name in ("fsync", "fdatasync"):
            setattr(os, name, self._count_syncs(getattr(os, name)))
        for name in ("pwrite", "pwritev"):
            setattr(os, name, self._count_writes(getattr(os, name)))
        sys.setswitchinterval(1.0)  # Threads switch when they block, not when real time has passed.
        sys.addaudithook(self._on_audit_event)
        threading.settrace(self._on_call)
        sys.settrace(self._on_call)

    def begin(self) -> None:
        for function in list(self._functions.values()):
            function.n_bytecodes = 0
        self._totals = dict.fromkeys(self._totals, 0)
        self._is_counting = True

    def end(self) -> tuple[dict[str, int], dict[str, int]]:
        """Return the totals, and the bytecodes by function name. Files are omitted, because they move."""
        self._is_counting = False
        by_name = Counter[str]()
        for function in list(self._functions.values()):
            by_name[function.code.co_qualname] += function.n_bytecodes
        return {**self._totals, "bytecodes": by_name.total()}, +by_name

    def _on_call(self, frame: FrameType, event: str, argument: object) -> Tracer | None:
        if not self._is_counting or (code := frame.f_code).co_filename == __file__:
            return None
        function = self._functions.get(id(code)) or self._functions.setdefault(
            id(code), _FunctionCounter(code)
        )
        if function.decodes_frames:
            prefix = frame.f_locals["prefix"]
            self._totals["frames"] += 1
            self._totals["frame_bytes"] += prefix.header_bytes + prefix.payload_bytes
        frame.f_trace = function.trace
        frame.f_trace_lines, frame.f_trace_opcodes = False, True
        return function.trace

    def _on_audit_event(self, event: str, arguments: tuple[object, ...]) -> None:
        if event == "ctypes.dlsym" and arguments[1] == "syncfs":  # The store looks it up for each call.
            self._totals["syncs"] += 1

    def _count_syncs(self, sync: Callable[[int], None]) -> Callable[[int], None]:
        def count(fd: int) -> None:
            self._totals["syncs"] += 1
            sync(fd)

        return count

    def _count_writes(self, write: Callable[..., int]) -> Callable[..., int]:
        def count(*arguments: object) -> int:
            n_bytes = write(*arguments)
            self._totals["written_bytes"] += n_bytes
            return n_bytes

        return count


def _connect() -> None:
    """Install the instruments, and answer the meter's commands in a thread that is not counted."""
    connection = socket.socket(socket.AF_UNIX)
    connection.connect(str(Path(__file__).with_name(SOCKET_NAME)))
    lines = connection.makefile("rb", buffering=0)
    clock, counters = SteppedClock(*json.loads(lines.readline())), ProcessCounters()
    commands: dict[str, Callable[..., object]] = {
        "advance": clock.advance,
        "deadline": lambda: min(clock.deadlines.copy().values(), default=math.inf),
        "begin": counters.begin,
        "end": counters.end,
    }

    def serve() -> None:
        try:
            for name, *arguments in map(json.loads, lines):
                connection.sendall(json.dumps(commands[name](*arguments)).encode() + b"\n")
        finally:
            os._exit(1)  # Without the meter, no timer would ever fire.

    _thread.start_new_thread(serve, ())
    clock.install()
    counters.install()


if __name__ == "sitecustomize":
    _connect()
