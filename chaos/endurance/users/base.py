"""The life of a user: it prepares, takes steps until it is stopped, and later verifies its data.

Each user has a process. If the supervisor had files open on a mount, it could not start the command that
ends a partition, because the child would block in closing them. Any exception fails the run.
"""

from __future__ import annotations

import ctypes
import multiprocessing
import os
import random
import signal
import threading
import time
import traceback
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import ExitStack, suppress
from multiprocessing.connection import Connection
from pathlib import Path
from typing import NamedTuple

import trio

from chaos.endurance.profile import EnduranceProfile

CATCH_UP_SECONDS = 60.0
"""After a stall, a user omits its pauses until it has made up for at most this much time."""


class UserSettings(NamedTuple):
    directory: Path
    seed: int
    profile: EnduranceProfile
    source: tuple[str, ...]


class UserCounters(ctypes.Structure):
    """Memory that a user shares with the supervisor, which writes only `goal_bytes`."""

    _fields_ = tuple(
        (name, ctypes.c_double)
        for name in ("n_steps", "written_bytes", "live_bytes", "goal_bytes", "longest_seconds", "step_began")
    )


class SurvivedError(NamedTuple):
    text: str


class SeededValue(NamedTuple):
    seed: int
    size: int

    def generate(self) -> bytes:
        return random.Random(self.seed).randbytes(self.size)


def check(condition: bool, violation: str) -> None:
    if not condition:
        raise AssertionError(violation)


class EnduranceUser(ABC):
    def __init__(
        self, name: str, settings: UserSettings, counters: UserCounters, stack: ExitStack, pipe: Connection
    ) -> None:
        self.name, self.settings, self.counters, self.stack = name, settings, counters, stack
        self.rng = random.Random(f"{settings.seed} {name}")
        self._pipe, self._pipe_lock = pipe, threading.Lock()

    @abstractmethod
    def prepare(self) -> None: ...

    @abstractmethod
    def step(self) -> float:
        """Do some work and check it. Return the seconds from the start of this step to that of the next."""

    def stop(self) -> None:  # noqa: B027
        """End the programs that would keep writing."""

    @abstractmethod
    def verify(self) -> None:
        """Check all data. The daemons have been killed and restarted since the last step."""

    def report_error(self, error: str) -> None:
        """Make the run fail, but let it continue, so that it can find more. This is thread-safe."""
        with self._pipe_lock:
            self._pipe.send(SurvivedError(error))

    def draw_value(self, size_min: int, size_max: int) -> SeededValue:
        """Return a new value, which counts as written and live."""
        value = SeededValue(self.rng.getrandbits(64), self.rng.randint(size_min, size_max))
        self.counters.written_bytes += value.size
        self.counters.live_bytes += value.size
        return value


class UserProcess:
    """The supervisor's handle of a user, whose programs are killed when `stack` closes."""

    def __init__(
        self,
        stack: ExitStack,
        kind: type[EnduranceUser],
        name: str,
        settings: UserSettings,
        on_error: Callable[[str], None],
    ) -> None:
        self._on_error = on_error
        context = multiprocessing.get_context("spawn")
        self.name, self.counters = name, context.RawValue(UserCounters)
        self._pipe, other_end = context.Pipe()
        self._process = context.Process(
            target=_serve, args=(kind, name, settings, self.counters, other_end), daemon=True
        )
        self._process.start()
        other_end.close()
        assert self._process.pid is not None
        self.pid = self._process.pid
        stack.callback(self._kill)

    def advance(self) -> None:
        """Make the user stop, or verify its data if it has stopped."""
        self._pipe.send(None)

    async def wait(self) -> None:
        """Wait until the user has prepared, stopped or verified, and raise its failure."""
        while True:
            await trio.lowlevel.wait_readable(self._pipe)
            if not isinstance(failure := self._pipe.recv(), SurvivedError):
                break
            self._on_error(f"The user {self.name} got an error: {failure.text}")
        check(not failure, f"The user {self.name} failed: {failure}")

    def _kill(self) -> None:
        if self._process.is_alive():
            with suppress(ProcessLookupError):
                os.killpg(self.pid, signal.SIGKILL)
            self._process.kill()


def _serve(
    kind: type[EnduranceUser], name: str, settings: UserSettings, counters: UserCounters, pipe: Connection
) -> None:
    os.setsid()
    os.chdir(settings.directory)
    with ExitStack() as stack:
        try:
            user = kind(name, settings, counters, stack, pipe)
            user.prepare()
            pipe.send("")
            due = time.monotonic()
            while not pipe.poll(max(0.0, due - time.monotonic())):
                counters.step_began = began = time.monotonic()
                due = max(due, began - CATCH_UP_SECONDS) + user.step()
                counters.n_steps += 1
                counters.longest_seconds = max(counters.longest_seconds, time.monotonic() - began)
                counters.step_began = 0
            for phase in (user.stop, user.verify):
                pipe.recv()
                phase()
                pipe.send("")
        except Exception:
            pipe.send(traceback.format_exc())
