"""Detection of a `close` that is only the cleanup after an exception."""

from __future__ import annotations

import sys
import threading
from types import TracebackType
from typing import NoReturn

from blockstore.errors import InvalidRequest
from blockstore.runtime.machine.program_exit import find_fatal_exception, is_failure


class WithBlock:
    """The `with` block of a file that is stored when it is closed, and the exceptions that precede the file.

    A wrapper such as `io.TextIOWrapper` closes the file even after an exception, before the file's own block
    ends. Only the end of that block shows whether the exception was handled, so such a close is deferred.
    Outside the block, nothing shows that, so such a close must store nothing and raise.

    Attributes:
        is_close_deferred: Whether the file appears closed, but is yet to be stored or discarded.
    """

    def __init__(self) -> None:
        self._handled_at_entry = list[BaseException | None]()  # One item for each enclosing block.
        self.is_close_deferred = False
        self._before_open = list[tuple[BaseException, TracebackType | None]]()
        error = _find_current_exception()
        while error is not None and all(error is not older for older, _ in self._before_open):
            self._before_open.append((error, error.__traceback__))
            error = error.__context__  # An outer `except` block may be handling it.

    @property
    def is_entered(self) -> bool:
        """Whether the block has begun and not ended."""
        return bool(self._handled_at_entry)

    def is_after_open(self, error: BaseException) -> bool:
        """Return True if `error` was raised, or raised again, after the file was opened."""
        return not any(error is older and error.__traceback__ is trace for older, trace in self._before_open)

    def find_interruption(self) -> BaseException | None:
        """Return the exception because of which a close outside the block must store nothing."""
        error = None if self.is_entered else _find_current_exception()
        return error if error is not None and self.is_after_open(error) else None

    def forget_exceptions(self) -> None:
        """Release the exceptions and their frames, because the file is closed."""
        self._before_open.clear()

    def enter(self) -> None:
        """Record the start of the block."""
        self._handled_at_entry.append(sys.exception())

    def leave(self) -> None:
        """Record the end of the block. The caller must now close or discard the file."""
        del self._handled_at_entry[-1:]
        self.is_close_deferred = False

    def try_defer_close(self) -> bool:
        """Defer a close and return True if an exception from inside the block is being handled."""
        if self._handled_at_entry and (error := sys.exception()) is not None:
            self.is_close_deferred |= error is not self._handled_at_entry[-1]
        return self.is_close_deferred


def _find_current_exception() -> BaseException | None:
    """Return the exception that is being handled or, in an exit handler, the one that ends the program."""
    if (error := sys.exception()) is not None:
        return error
    fatal = find_fatal_exception()
    return fatal if fatal is not None and threading.get_ident() == threading.main_thread().ident else None


def raise_interruption(
    error: BaseException, name: str, remedy: str = "To store partial output, close it with `partial=True`."
) -> NoReturn:
    """Tell the caller of `close`, who may be about to swallow `error`, that the file was discarded."""
    message = f"Object {name!r} was not written, because its file was closed during an exception. {remedy}"
    if not is_failure(error):  # Raising it again would look like success.
        raise InvalidRequest(message) from error
    error.add_note(message)
    raise error
