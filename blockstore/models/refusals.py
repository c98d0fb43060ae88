"""The mark on the plain `OSError` with which a file tree refuses a request.

A blocking client is discarded after an exception that may have interrupted it. The type does not tell a
refusal from such an exception, because a signal handler can raise `OSError` too.
"""

from __future__ import annotations

_MARK = "_is_refusal"


def mark_refusal(error: OSError) -> OSError:
    """Return the error, marked as one that leaves the client usable."""
    vars(error)[_MARK] = True
    return error


def take_refusal_mark(error: BaseException) -> bool:
    """Return True if the error is marked, and remove the mark, because the program may raise it again."""
    return bool(vars(error).pop(_MARK, False))
