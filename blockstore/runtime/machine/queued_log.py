"""Logging that never blocks a server, even if nothing reads its standard error."""

from __future__ import annotations

import logging
import os
import queue
import sys
import threading
from collections.abc import Generator
from contextlib import contextmanager, suppress
from typing import Any, Final

MESSAGES_MAX: Final = 1_000
STOP_SECONDS: Final = 2.0


class _QueuedStream:
    """Passes text to a thread that writes it to a descriptor. What does not fit in the queue is counted."""

    def __init__(self, fd: int) -> None:
        self._fd, self._n_dropped = fd, 0
        self._queue = queue.Queue[str](MESSAGES_MAX)
        self._thread = threading.Thread(target=self._write_all, name="log", daemon=True)
        self._thread.start()

    def write(self, text: str) -> None:
        gap = f"log_messages_dropped count={self._n_dropped}\n" if self._n_dropped else ""
        try:
            self._queue.put_nowait(gap + text)
            self._n_dropped = 0
        except queue.Full:
            self._n_dropped += 1

    def stop(self) -> None:
        """Give the thread a short time to write the rest."""
        self._queue.shutdown()
        self._thread.join(STOP_SECONDS)

    def _write_all(self) -> None:
        with suppress(queue.ShutDown):
            while True:
                data = self._queue.get().encode(errors="backslashreplace")
                with suppress(OSError):
                    while data:
                        data = data[os.write(self._fd, data) :]


@contextmanager
def queue_log_messages() -> Generator[None]:
    """Let a thread write the messages for standard error, until the block exits."""
    stderr, stream = sys.stderr, _QueuedStream(2)
    handlers: list[logging.StreamHandler[Any]] = [
        handler
        for handler in logging.getLogger().handlers
        if isinstance(handler, logging.StreamHandler) and handler.stream is stderr
    ]
    for handler in handlers:
        handler.setStream(stream)
    try:
        yield
    finally:
        for handler in handlers:
            handler.setStream(stderr)
        stream.stop()
