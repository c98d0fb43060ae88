"""What becomes of a file that is stored on `close`, if the program never closes it.

Such a file is *settled* once: when it is garbage-collected, when its store closes, or at exit. Nothing shows
whether its writer had finished, so it never replaces an object. It is stored if its name is free and nothing
speaks against it, and otherwise discarded. Unless an exception is the cause, a discarded file is a *loss*,
which `Store.close` raises or the exit code reports.

A `close` that comes from a finalizer is no statement of the program, and leaves the file open.

Settling waits for the end of a cyclic collection, which finalizes a file and its wrappers in any order. It
moves to another thread if the finalizer runs inside the store (invariant 24).
"""

from __future__ import annotations

import gc
import logging
import os
import sys
import threading
import weakref
from collections import deque
from collections.abc import Callable
from typing import Any, Final, NamedTuple, Protocol

from blockstore.config import OPERATION_SECONDS
from blockstore.errors import InvalidRequest
from blockstore.objects.with_block import WithBlock
from blockstore.objects.write_buffer import ObjectWriteBuffer
from blockstore.runtime.machine.exit_hooks import call_at_exit
from blockstore.runtime.machine.file_wrappers import (
    WrapperGraph,
    find_constructing_wrappers,
    is_called_by_finalizer,
)
from blockstore.runtime.machine.program_exit import (
    call_at_worker_exit,
    exit_immediately,
    fail_exit,
    find_fatal_exception,
    is_failure,
)
from blockstore.runtime.machine.reentrancy import try_defer_close

log = logging.getLogger("blockstore.api")


class _Writer(Protocol):
    def _store_if_absent(self) -> None: ...

    def discard(self) -> None: ...


class _Losses(NamedTuple):
    first: str
    n_files: int = 1

    def __str__(self) -> str:
        return self.first + (f" {self.n_files - 1:,} more files were lost." if self.n_files > 1 else "")


_files: Final[dict[OpenFileRecord, None]] = {}
_collected: Final = deque["OpenFileRecord"]()
"""The files that the running collection has found unreachable."""
_losses: Final[dict[tuple[int, weakref.ref[object] | None], _Losses]] = {}
"""The losses that no caller has received, by process ID and store."""


class OpenFileRecord:
    """The record of one file, from `open` until it is stored or discarded.

    It refers to the file weakly, and keeps the store open.

    Attributes:
        store: The bridge of the blocking store, or None for an async file, which no finalizer can store.
        objection: Why the file must not be stored without a `close`, or an empty string.
        is_next_close_implicit: Whether a wrapper's finalizer has announced its call of `close`.
    """

    def __init__(self, file: _Writer, draft: ObjectWriteBuffer, block: WithBlock, store: object) -> None:
        self.store, self._draft, self._block = store, draft, block
        self.objection = "only `aclose` stores an async file" if store is None else ""
        self.is_next_close_implicit = False
        self._opener = self._last_writer = os.getpid()
        self._is_opened_by_finalizer = is_called_by_finalizer()
        self._constructing_wrappers = find_constructing_wrappers()
        self._file_ref = weakref.ref(file)
        self._handle_ref: object = weakref.ref(file, self._await_collection)
        self._dropped_file: _Writer | None = None
        self._finish: Callable[[], object] | None = None
        self._lock = threading.RLock()  # A store must not close while another thread settles the file.
        self._collection: tuple[int, threading.Event] | None = None
        self._is_settling = self._is_stored_unclosed = False
        _files[self] = None
        call_at_exit(_settle_at_exit)  # This moves the hook ahead of the closing of the store.
        call_at_worker_exit(_settle_at_worker_exit, self._opener)

    def __repr__(self) -> str:
        return f"file {self._draft.name!r}"

    @property
    def is_pending(self) -> bool:
        """Whether the file has yet to be stored or discarded."""
        return self in _files

    def release(self) -> None:
        """Forget a file whose outcome the program decides or has decided."""
        _files.pop(self, None)
        self._finish = self._dropped_file = None
        self._handle_ref = self._file_ref  # The callback would keep this record in a cycle.

    def hand_over(self, handle: object, finish: Callable[[], object]) -> None:
        """Let `handle` stand for the file. Its finalizer must call `drop`.

        `finish` writes the handle's last data. It stays referenced, so the collector cannot preempt it.
        """
        self._handle_ref, self._finish = weakref.ref(handle, self._await_collection), finish

    def ignores_close(self) -> bool:
        """Return True if the `close` that is in progress does not come from the program."""
        is_implicit, self.is_next_close_implicit = self.is_next_close_implicit, False
        return (
            is_implicit
            or self._is_settling
            or (not self._is_opened_by_finalizer and is_called_by_finalizer())
        )

    def note_change(self) -> None:
        """Make a forked child responsible for the file, unless it only finalizes its parent's wrapper."""
        if self._last_writer != os.getpid() and not (self.is_next_close_implicit or is_called_by_finalizer()):
            self._last_writer = os.getpid()

    def note_late_write(self) -> None:
        """Report a loss if the file was stored before all of its data had arrived."""
        if self._is_stored_unclosed and self._opener == os.getpid():
            self._is_stored_unclosed = False
            self._record_loss("is incomplete, because its file was never closed and received more data later")

    def drop(self, file: _Writer) -> None:
        """Settle a file to which the program has no reference left. This is safe in a finalizer."""
        self._dropped_file = file
        if self._collection is None:
            self._handle_ref = self._file_ref
            self._settle_outside_store()

    def _await_collection(self, _: object) -> None:
        """Postpone settling. Only a cyclic collection clears the weak reference before the finalizer runs."""
        if self.is_pending and not sys.is_finalizing():  # The last collections call no callbacks.
            self._collection = threading.get_ident(), threading.Event()
            if not _collected:
                sys.unraisablehook = _FinalizerErrorHook(sys.unraisablehook)
            _collected.append(self)
            if _end_collection not in gc.callbacks:
                gc.callbacks.append(_end_collection)

    def _settle_outside_store(self) -> None:
        if not try_defer_close(self._settle):
            self._settle()

    def _find_file(self) -> _Writer | None:
        """Return the file, or None if the calling thread has interrupted its collection."""
        if (collection := self._collection) is not None:
            thread, has_ended = collection
            if thread == threading.get_ident() or not has_ended.wait(OPERATION_SECONDS):
                return None
        return self._file_ref() if self._dropped_file is None else self._dropped_file

    def _settle(self, graph: WrapperGraph | None = None, error: BaseException | None = None) -> bool:
        """Store or discard the file. Return True if it was discarded because of the handled `error`."""
        if (file := self._find_file()) is None:
            return False
        if self._opener != os.getpid():  # The lock may belong to a thread that did not survive the fork.
            self._leave_to_parent()
            return False
        with self._lock:
            if not self.is_pending or self._is_settling:
                return False
            self._is_settling = True
            if error is not None and not (is_failure(error) and self._block.is_after_open(error)):
                error = None
            try:
                self._close_wrappers(file, graph)
                if not self._draft.is_changed:
                    return False
                if error is None and find_fatal_exception() is None:
                    self._store(file)
                    return False
                log.warning("Object %r was not written, because an exception left its file open.", self._name)
                if error is not None:
                    error.add_note(f"Object {self._name!r} was not written, because its file was still open.")
                return error is not None
            finally:
                if self.store is None:
                    self._draft.parts = None  # Deleting them needs the event loop. They expire.
                file.discard()

    @property
    def _name(self) -> str:
        return self._draft.name

    def _find_owners(self) -> list[object]:
        """Return the living wrappers whose constructors opened the file."""
        return [owner for each in self._constructing_wrappers if (owner := each()) is not None]

    def _close_wrappers(self, file: _Writer, graph: WrapperGraph | None) -> None:
        """Move the data of the wrappers into the file, as their finalizers would."""
        closes = [] if self._finish is None else [self._finish]
        if graph is not None:
            wrappers = graph.find_wrappers([file, *self._find_owners()])
            closes[:0] = [wrapper.close for wrapper in wrappers if wrapper is not file]
        for close in closes:
            try:
                close()
            except Exception as error:
                self.objection = self.objection or f"closing its wrapper failed ({error!r})"

    def _store(self, file: _Writer) -> None:
        """Store the file under a free name, or record the loss."""
        reason = "its `with` block had not ended" if self._block.is_entered else self.objection
        try:
            if not reason:
                reason = "storing it was interrupted"
                file._store_if_absent()
                reason, self._is_stored_unclosed = "", True
        except FileExistsError:
            reason = "only a closed file replaces an existing one"
        except Exception as error:
            reason = f"storing it failed ({error!r})"
        finally:
            if reason:
                self._record_loss(f"was not written, because its file was never closed and {reason}")

    def _leave_to_parent(self) -> None:
        """Forget an inherited file. It is a loss only if this process has written to it."""
        if self.is_pending and self._last_writer == os.getpid() and find_fatal_exception() is None:
            self._record_loss(
                "was not written, because a forked process wrote to its file and never closed it"
            )
        if self._dropped_file is not None:
            self._dropped_file.discard()
        self.release()

    def _record_loss(self, problem: str) -> None:
        message = f"Object {self._name!r} {problem}. Use a `with` block or call close()."
        key = _key_of(self.store)
        earlier = _losses.get(key)
        _losses[key] = _Losses(message) if earlier is None else _Losses(earlier.first, earlier.n_files + 1)
        log.error("%s", message)
        if sys.is_finalizing() and find_fatal_exception() is None:
            fail_exit()


def _key_of(store: object) -> tuple[int, weakref.ref[object] | None]:
    return os.getpid(), None if store is None else weakref.ref(store)


class _FinalizerErrorHook:
    """The `sys.unraisablehook` during a collection of files. A failed finalizer may have been a wrapper's."""

    def __init__(self, original: Callable[[Any], object]) -> None:
        self.original = original

    def __call__(self, unraisable: Any) -> None:
        if not isinstance(unraisable.exc_value, Warning):
            for record in list(_collected):
                record.objection = f"a finalizer failed when it was collected ({unraisable.exc_value!r})"
        self.original(unraisable)


def _end_collection(phase: str, _: object) -> None:
    if isinstance(sys.unraisablehook, _FinalizerErrorHook):
        sys.unraisablehook = sys.unraisablehook.original
    while phase == "stop" and _collected:
        record = _collected.popleft()
        collection, record._collection = record._collection, None
        if collection is not None:
            collection[1].set()
        record._settle_outside_store()


def _settle_all(records: list[OpenFileRecord], error: BaseException | None) -> bool:
    """Settle files whose wrappers may be alive. Return True if any was discarded because of `error`."""
    files = [file for record in records if (file := record._file_ref()) is not None]
    owners = [owner for record in records for owner in record._find_owners()]
    graph = WrapperGraph(files, owners) if files else None
    return sum(record._settle(graph, error) for record in records) > 0


def settle_files(store: object, error: BaseException | None = None) -> bool:
    """Settle the files of a store. Return True if any was discarded because of the handled `error`."""
    return _settle_all([record for record in list(_files) if record.store is store], error)


def close_unclosed_files(store: object, propagating: BaseException | None = None) -> None:
    """Settle the files of a store that is closing, and report its losses.

    A loss becomes a note of the exception `propagating`, if the caller is about to raise one.

    Raises:
        InvalidRequest: A file was lost, now or earlier.
        BaseException: The exception that is being handled, if a file was discarded because of it.
    """
    error = sys.exception()
    is_interrupted = settle_files(store, error)
    losses = _losses.pop(_key_of(store), None)
    if propagating is not None and is_failure(propagating):
        if losses is not None:
            propagating.add_note(str(losses))
    elif losses is not None:
        raise InvalidRequest(str(losses))
    elif error is not None and is_interrupted:
        raise error


def _has_losses() -> bool:
    return any(process == os.getpid() for process, _ in list(_losses))


def _settle_at_exit() -> None:
    try:
        _settle_all(list(_files), None)
    finally:
        if _has_losses() and find_fatal_exception() is None:
            fail_exit()


def _settle_at_worker_exit() -> None:
    error = sys.exception()
    _settle_all(list(_files), error)
    if _has_losses() and not is_failure(error):
        exit_immediately()
