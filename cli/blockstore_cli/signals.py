"""Cleanup on SIGTERM and SIGHUP.

These signals interrupt a copy as Ctrl-C does, so that partial files are cleaned up. The process then dies
from the original signal, as its sender expects.
"""

from __future__ import annotations

import signal
import threading
from collections.abc import Generator
from contextlib import contextmanager

TERMINATION_SIGNALS = signal.SIGTERM, signal.SIGHUP


@contextmanager
def interrupt_on_termination(*, with_loop: bool = False) -> Generator[None]:
    """Treat SIGTERM and SIGHUP as Ctrl-C within the block, and raise the signal again on exit.

    Pass `with_loop` if trio runs within the block. trio delivers Ctrl-C at a safe point, but cannot if SIGINT
    is ignored, as it is in a script's background job. In that case the signals terminate the process
    immediately.
    """
    received: list[int] = []

    def interrupt(signum: int, _: object) -> None:
        received.append(signum)
        if callable(signal.getsignal(signal.SIGINT)):
            signal.raise_signal(signal.SIGINT)
        else:
            raise KeyboardInterrupt

    handled: list[int] = []
    is_ignored = signal.getsignal(signal.SIGINT) is signal.SIG_IGN
    if threading.current_thread() is threading.main_thread() and not (with_loop and is_ignored):
        # Skip signals that are already handled or ignored, as under nohup.
        handled = [
            candidate for candidate in TERMINATION_SIGNALS if signal.getsignal(candidate) is signal.SIG_DFL
        ]
    for signum in handled:
        signal.signal(signum, interrupt)
    try:
        yield
    finally:
        for signum in handled:
            signal.signal(signum, signal.SIG_DFL)
        if received:
            signal.raise_signal(received[0])
