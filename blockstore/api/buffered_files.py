"""The open, writable files of trees, whose buffers must be written before their store closes.

A forked child leaves inherited files alone, because it would write the parent's buffer a second time.
"""

from __future__ import annotations

import io
import logging
import weakref
from contextlib import ExitStack, suppress

from blockstore.api.bridge import Bridge
from blockstore.runtime.machine.exit_hooks import call_at_exit
from blockstore.runtime.machine.process_id import process_id

log = logging.getLogger("blockstore.api")

_files: dict[weakref.ref[io.IOBase], tuple[int, weakref.ref[Bridge]]] = {}
"""The opening process and the store of each file. A text file comes after its buffer."""


def track_file(file: io.IOBase, bridge: Bridge) -> None:
    """Close `file` with its store and flush it at exit, without keeping either alive."""
    _files[weakref.ref(file, _files.pop)] = process_id(), weakref.ref(bridge)
    call_at_exit(_flush_files)  # This moves the flush ahead of the closing of the store.


def close_files(bridge: Bridge) -> None:
    """Close all files of a store, newest first, and raise the error of any that could not be written."""
    with ExitStack() as stack:
        for file in _find_open_files(bridge):
            stack.callback(file.close)


def report_lost_data(name: str, error: Exception) -> None:
    """Log a failed write at exit, when no caller is left to receive the error."""
    log.error("File %r was still open at exit, and its last data may not be stored: %s", name, error)


def _flush_files() -> None:
    """Flush all files. They stay open, because the finalizer of a wrapper may still write to a cluster."""
    for file in _find_open_files():
        try:
            file.flush()
        except Exception as error:
            report_lost_data(getattr(file, "name", ""), error)


def _find_open_files(bridge: Bridge | None = None) -> list[io.IOBase]:
    """Return the open files of this process in one store, or in all stores."""
    files = list[io.IOBase]()
    for reference, (opener, store) in _files.copy().items():
        file = reference()
        if file is not None and opener == process_id() and (bridge is None or store() is bridge):
            with suppress(ValueError):  # The file was detached from its buffer.
                if not file.closed:
                    files.append(file)
    return files
