"""How the program ends: whether an exception ends it, and how a lost file makes its exit code nonzero."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from typing import Any, Final, NoReturn

EXIT_LOST_DATA: Final = 120
"""The code with which Python exits if it cannot flush a standard stream."""


def is_failure(error: BaseException | None) -> bool:
    """Return False for None, and for an exception that ends a program, generator or iterator normally."""
    if isinstance(error, SystemExit):
        return error.code not in (None, 0)
    return error is not None and not isinstance(error, GeneratorExit | StopIteration | StopAsyncIteration)


def find_fatal_exception() -> BaseException | None:
    """Return the uncaught exception that is ending the program. Python does not record a `SystemExit`."""
    error: BaseException | None = getattr(sys, "last_exc", getattr(sys, "last_value", None))
    if error is None or error.__traceback__ is None or hasattr(sys, "ps1"):
        return None
    # Shells and test runners set the same variables for an exception that they have caught.
    return error if error.__traceback__.tb_frame.f_back is None else None


class _FailingStream:
    """A stand-in for standard error that fails the interpreter's own last flush."""

    closed = False

    def __init__(self, stream: Any) -> None:
        self._stream = stream

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def flush(self) -> None:
        if sys._getframe().f_back is None:
            sys.stderr = self._stream
            raise OSError("A file was not stored.")
        self._stream.flush()


def fail_exit() -> None:
    """Make the exit that is in progress end with `EXIT_LOST_DATA`.

    Python has no call for this. `os._exit` would skip the finalizers that flush the program's local files,
    so it is used only after the interpreter's last flush.
    """
    if sys.is_finalizing():
        exit_immediately()
    sys.stderr = _FailingStream(sys.stderr)


def exit_immediately() -> NoReturn:
    """Flush the standard streams and exit with `EXIT_LOST_DATA`."""
    for stream in (sys.stdout, sys.stderr):
        with suppress(AttributeError, OSError, ValueError):
            stream.flush()
    os._exit(EXIT_LOST_DATA)


@cache
def call_at_worker_exit(callback: Callable[[], None], process: int) -> None:
    """If this is a forked worker of `multiprocessing`, which ends with `os._exit`, call `callback` last.

    `process` is the current process ID, so that each process registers the callback once.
    """
    if (util := sys.modules.get("multiprocessing.util")) is None:
        return
    package = sys.modules["multiprocessing"]
    if package.parent_process() is not None and package.get_start_method(allow_none=True) != "spawn":
        util.Finalize(None, callback, exitpriority=-sys.maxsize)
