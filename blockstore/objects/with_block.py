"""Detection of a `close` that is only the cleanup after an exception."""

from __future__ import annotations

import sys


class WithBlock:
    """The `with` block of a file that is stored when it is closed.

    A wrapper such as `io.TextIOWrapper` closes the file even after an exception, before the file's own block
    ends. Only the end of that block shows whether the exception was handled, so such a close is deferred.

    Attributes:
        is_close_deferred: Whether the file appears closed, but is yet to be stored or discarded.
    """

    def __init__(self) -> None:
        self._handled_at_entry = list[BaseException | None]()  # One item for each enclosing block.
        self.is_close_deferred = False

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
