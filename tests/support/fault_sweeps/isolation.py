"""Running cases in a fork, so that a hang or a leak cannot affect later ones."""

from __future__ import annotations

import os
import pickle
import signal
import sys
import traceback
from collections.abc import Callable
from typing import NoReturn, cast

from tests.support.waiting import LIMIT_SECONDS

CPU_SECONDS_MAX = 30
"""A case needs less than a second and a batch about ten, so this detects a busy loop."""

_result_pipes = list[int]()


class CaseFailed(Exception):
    """The store broke a rule of the sweep."""


def exit_with(result: object) -> NoReturn:
    """End the fork without any cleanup, as `kill -9` does, and pass `result` to its parent."""
    try:
        with open(_result_pipes[-1], "wb") as pipe:
            pickle.dump(result, pipe)
    finally:
        os._exit(0)


def fail_case(reason: str) -> NoReturn:
    """End the fork with a failure that the store's exception handlers cannot intercept."""
    trace = traceback.format_exc() if sys.exception() else "".join(traceback.format_stack(limit=8))
    exit_with(CaseFailed(f"{reason}\n{trace}"))


def run_in_fork[T](work: Callable[[], T]) -> T:
    """Return the result of `work`, or raise CaseFailed if it raises, hangs or crashes."""
    reader, writer = os.pipe()
    if not (pid := os.fork()):
        _result_pipes.append(writer)
        for number in (signal.SIGALRM, signal.SIGPROF):
            signal.signal(number, lambda *_: fail_case("Hang: the process is blocked or in a busy loop."))
        signal.alarm(LIMIT_SECONDS)
        signal.setitimer(signal.ITIMER_PROF, CPU_SECONDS_MAX)
        try:
            exit_with(work())
        except CaseFailed as failure:
            exit_with(failure)
        except BaseException as error:
            fail_case(repr(error))
    os.close(writer)
    with open(reader, "rb") as pipe:
        encoded = pipe.read()
    _, status = os.waitpid(pid, 0)
    result = pickle.loads(encoded) if encoded else CaseFailed(f"The process ended with status {status}.")
    if isinstance(result, CaseFailed):
        raise result
    return cast(T, result)
