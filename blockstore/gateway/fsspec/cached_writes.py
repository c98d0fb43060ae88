"""Detection of a failed write through one of fsspec's caches, such as `simplecache::`.

A cache collects the data in a local file, and uploads it with an ordinary `put` when the file is closed, even
after an exception. The target file system takes no part in the `open`, so only the call stack identifies such
an upload.
"""

from __future__ import annotations

import inspect
import sys
import traceback
from types import FrameType

from blockstore.objects.with_block import raise_interruption


def refuse_interrupted_upload() -> None:
    """Raise if the caller is a cache whose file is being closed because of an exception."""
    if (error := sys.exception()) is None:
        return
    cached_file = None
    for frame, _ in traceback.walk_stack(inspect.currentframe()):
        if frame.f_code.co_qualname == "LocalTempFile.commit":
            cached_file = frame.f_locals["self"]
        elif cached_file is not None and _ends_block_of_program(frame):
            if not _receives_exception(frame):
                return  # A complete `with` block, inside the handler of an older exception.
            break
    if cached_file is None:
        return
    cached_file.discard()  # Otherwise the cache would serve the partial data.
    raise_interruption(error, cached_file.path, "To write it inside an `except` block, use `with`.")


def _ends_block_of_program(frame: FrameType) -> bool:
    """Return True for an `__exit__`, except that of the `ExitStack` with which fsspec closes its layers."""
    caller = frame.f_back.f_code.co_qualname if frame.f_back else ""
    return frame.f_code.co_name == "__exit__" and caller != "OpenFile.close"


def _receives_exception(frame: FrameType) -> bool:
    """Return True if a local variable of the frame is an exception, or a tuple that has one."""
    groups = (value if isinstance(value, tuple) else (value,) for value in frame.f_locals.values())
    return any(isinstance(value, BaseException) for group in groups for value in group)
