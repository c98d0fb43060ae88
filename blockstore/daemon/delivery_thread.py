"""The thread that runs the program's log handlers, and its deferred closes, outside an embedded node.

A process has one such thread while it runs any embedded node. The node only appends to a queue, so a handler
may be slow, and may call the store (invariant 24). Daemons have no such thread, and log directly.
"""

from __future__ import annotations

import atexit
import logging
import os
import threading
import time
import traceback
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Final

import trio

from blockstore.errors import BlockStoreError
from blockstore.runtime.log_queue import LogQueue
from blockstore.runtime.machine.monotonic import monotonic
from blockstore.runtime.machine.process_id import process_id
from blockstore.runtime.machine.reentrancy import is_inside, process_state, run_deferred_closes

FLUSH_SECONDS: Final = 3.0
"""How long a closing node or the exit waits for handlers. A node waits before it stops, and again after."""

POLL_SECONDS: Final = 0.002

ECHO_SECONDS: Final = 60.0
"""For this long, a record may be the effect of a handler's call, unless another thread makes a call."""

LOGGERS: Final = (
    "access", "api", "audit", "backup", "control", "daemon", "file_system", "lanes", "net", "node", "volume",
    "chunk.hedged_read", "chunk.reader_driver", "chunk.writer_driver", "consensus.raft_driver",
    "runtime.net.listening", "runtime.net.real_bus",
)  # fmt: skip
"""The loggers that can emit inside a node. A filter sees only the records of its own logger."""


class _DeliveryThread:
    def __init__(self) -> None:
        self.queue = LogQueue()
        self.loop_threads: list[int] = []
        """The thread of each running node's loop."""
        self.stopping_nodes = set[object]()
        self.delivering: logging.LogRecord | None = None
        self.is_busy = self._is_stopping = False
        self._signal = threading.Lock()  # Unlike an `Event`, this is safe in a finalizer.
        self._signal.acquire()
        self.thread = threading.Thread(target=self._run, name="blockstore delivery", daemon=True)

    @property
    def is_running(self) -> bool:
        """Whether the thread runs in this process. After a fork in C, Python still takes it for alive."""
        return process_state.closer_process == process_id() and self.thread.is_alive()

    @property
    def has_work(self) -> bool:
        return bool(self.queue or process_state.closes or self.is_busy) and self.thread.is_alive()

    def wake(self) -> None:
        with suppress(RuntimeError):  # A wake-up is already pending.
            self._signal.release()

    def stop(self) -> None:
        """Have the thread exit after its remaining work."""
        self._is_stopping = True
        self.wake()

    def _run(self) -> None:
        is_last_round = False
        while not is_last_round:
            self._signal.acquire()
            is_last_round, self.is_busy = self._is_stopping, True
            run_deferred_closes()
            for record in self.queue.take():
                self._deliver(record)
                run_deferred_closes()
            self.is_busy = False

    def _deliver(self, record: logging.LogRecord) -> None:
        self.delivering = record
        try:
            logging.getLogger(record.name).handle(record)
        except BaseException as error:  # A handler may raise anything, and later records must still arrive.
            # A handler that writes to a store cannot write the records about that store's shutdown.
            is_closed = isinstance(error, BlockStoreError) and (self.stopping_nodes or self._is_stopping)
            if logging.raiseExceptions and not is_closed:
                with suppress(OSError, ValueError):  # Standard error is closed.
                    traceback.print_exc()
        finally:
            self.delivering = None


_lock = threading.Lock()  # for starting and stopping the thread
_current: _DeliveryThread | None = None


@asynccontextmanager
async def delivering_outside() -> AsyncGenerator[Callable[[], Awaitable[None]]]:
    """Run the delivery thread during the life of a node in the current loop.

    Yield the function to await before the node stops, because handlers and closes may still need the node.
    """
    global _current
    with _lock:
        delivery = _current = _current or _start()
        delivery.loop_threads.append(threading.get_ident())

    async def prepare_stop() -> None:
        await _flush(delivery)
        delivery.stopping_nodes.add(prepare_stop)

    try:
        yield prepare_stop
    finally:
        await _flush(delivery)
        delivery.stopping_nodes.discard(prepare_stop)
        with _lock:
            delivery.loop_threads.remove(threading.get_ident())
            if is_last := not delivery.loop_threads:
                _current = process_state.wake_closer = process_state.closer_process = None
                delivery.stop()
        if is_last and delivery.thread.is_alive() and not delivery.has_work:
            delivery.thread.join(FLUSH_SECONDS)


async def _flush(delivery: _DeliveryThread) -> None:
    """Wait up to `FLUSH_SECONDS` for the queued records and closes, even if the task is canceled."""
    deadline = monotonic() + FLUSH_SECONDS
    with trio.CancelScope(shield=True):
        while delivery.has_work and monotonic() < deadline:  # noqa: ASYNC110
            await trio.sleep(POLL_SECONDS)


def _start() -> _DeliveryThread:
    for name in LOGGERS:
        filters = logging.getLogger(f"blockstore.{name}").filters
        if _queue_if_inside not in filters:
            filters.insert(0, _queue_if_inside)  # The program's own filters run at delivery.
    delivery = _DeliveryThread()
    with suppress(RuntimeError):  # The interpreter is exiting. Handlers then run inside, and cannot call.
        delivery.thread.start()
        process_state.wake_closer, process_state.closer_process = delivery.wake, process_id()
    return delivery


def _queue_if_inside(record: logging.LogRecord) -> bool:
    """Return True if the record's handlers may run in this thread. Otherwise queue the record."""
    delivery, thread = _current, threading.get_ident()
    if delivery is None or record is delivery.delivering or not delivery.is_running:
        return True
    # Under trio, a node shares its loop with the program, whose own records need no detour.
    is_in_loop = thread in delivery.loop_threads and record.name != "blockstore.api"
    if not (is_in_loop or thread == delivery.thread.ident or is_inside()):
        return True
    caller, called_at = process_state.last_call
    is_echo = caller == delivery.thread.ident and monotonic() - called_at < ECHO_SECONDS
    delivery.queue.add(record, may_be_echo=is_echo)
    delivery.wake()
    return False


@atexit.register
def _flush_at_exit() -> None:
    """Deliver the queued records before the older exit handler of `logging` closes the handlers."""
    delivery, deadline = _current, monotonic() + FLUSH_SECONDS
    while delivery is not None and delivery.is_running and delivery.has_work and monotonic() < deadline:
        time.sleep(POLL_SECONDS)


def _reset_after_fork() -> None:
    """Leave the queued records to the parent."""
    global _lock, _current
    _lock, _current = threading.Lock(), None


os.register_at_fork(after_in_child=_reset_after_fork)
