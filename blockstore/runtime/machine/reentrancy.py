"""Calls that the program makes from inside the store (invariant 24).

Python runs finalizers in any thread at any point, and signal handlers at any point of the main thread. A
thread is *inside* the store while other calls may have to wait for it: always if it belongs to a node, and
otherwise while it runs a step or holds a client's lock. A call from there could wait for itself, so it is
refused before it does anything. Only a close is accepted, and handed to a thread that is outside.

Nothing here takes a lock or starts a thread, so that every function is safe in a finalizer.
"""

from __future__ import annotations

import logging
import threading
import weakref
from collections import deque
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from typing import Any, Final

from blockstore.errors import InvalidRequest
from blockstore.runtime.machine.monotonic import monotonic
from blockstore.runtime.machine.process_id import process_id

log = logging.getLogger("blockstore.api")


class _ThreadState(threading.local):
    is_inside = False
    """Whether the thread belongs to a node, or is doing a node's work."""
    is_calling = False
    """Whether the thread is in a blocking call. Only then can it hold a client's lock."""
    device_writers: tuple[object, ...] = ()
    """The writers of block devices in whose queues the thread has a change."""


class _ProcessState:
    def __init__(self) -> None:
        self.closes = deque[tuple[int, Callable[[], object]]]()
        """Each deferred close, with the process that must run it."""
        self.wake_closer: Callable[[], None] | None = None
        """Wakes the thread that runs `closes`. Without one, the end of the next call runs them."""
        self.closer_process: int | None = None
        """The process that has this thread."""
        self.last_call = 0, 0.0
        """The thread and the monotonic time of the latest blocking call."""


thread_state: Final = _ThreadState()
process_state: Final = _ProcessState()

_client_locks: Final = set[weakref.ref[Any]]()
_inherited_closes: Final = list[object]()


def new_client_lock() -> AbstractContextManager[object]:
    """Return a lock whose holder is inside the store. It must be taken only during `run_call`."""
    lock = threading.RLock()  # This kind of lock knows its owner.
    _client_locks.add(weakref.ref(lock, _client_locks.discard))
    return lock


def is_inside() -> bool:
    """Return True if a call from this thread could wait for the code that it has interrupted."""
    state = thread_state
    if state.is_inside or not state.is_calling:
        return state.is_inside
    return any(lock._is_owned() for each in list(_client_locks) if (lock := each()) is not None)


def describe_refusal() -> InvalidRequest:
    error = InvalidRequest(
        "A destructor (`__del__`) or a handler called the store in the middle of the store's own work, where "
        "the call would wait for itself. Nothing was changed."
    )
    error.next_step = "Pass the work to another thread, or do it before the object is dropped."
    return error


def run_call[A, T](call: Callable[[A], T], argument: A) -> T:
    """Run a blocking call of the program.

    Raises:
        InvalidRequest: This thread is inside the store.
    """
    state = thread_state
    was_calling = state.is_calling
    if state.is_inside or (was_calling and is_inside()):
        raise describe_refusal()
    process_state.last_call = threading.get_ident(), monotonic()
    try:
        state.is_calling = True
        return call(argument)
    finally:
        state.is_calling = was_calling
        if process_state.closes and not was_calling and process_state.closer_process != process_id():
            run_deferred_closes()


def run_inside[T](work: Callable[[], T]) -> T:
    """Run a node's work, or an import, during which this thread's calls are refused."""
    was_inside, thread_state.is_inside = thread_state.is_inside, True
    try:
        return work()
    finally:
        thread_state.is_inside = was_inside


def try_defer_close(close: Callable[[], object]) -> bool:
    """If this thread is inside the store, have another one call `close`, and return True."""
    if not is_inside():
        return False
    process_state.closes.append((process_id(), close))
    if (wake := process_state.wake_closer) is not None:
        wake()
    return True


def run_deferred_closes() -> None:
    """Run the closes that were handed over. No caller is left to receive their errors."""
    while process_state.closes:
        with suppress(IndexError):  # Another thread took the last one.
            process, close = process_state.closes.popleft()
            if process != process_id():  # The parent's file stays referenced, or a finalizer would flush it.
                _inherited_closes.append(close)
                continue
            try:
                close()
            except Exception as error:
                subject = getattr(close, "__self__", None)
                log.error("Closing %r failed, and its last data may not be stored: %s", subject, error)
