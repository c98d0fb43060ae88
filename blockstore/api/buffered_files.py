"""The open, writable files of trees, whose buffers must be written before their store closes.

The program holds only wrappers without data of their own. The buffer and the raw file stay in a registry
until they are closed. The collector therefore cannot close the raw file before its buffer, or the store
before either, and a store finds the buffers of wrappers that are already garbage.

A forked child leaves inherited files alone, because it would write the parent's buffer a second time.
"""

from __future__ import annotations

import io
import logging
import threading
import weakref
from contextlib import ExitStack, nullcontext, suppress
from typing import Any

from blockstore.api.bridge import Bridge
from blockstore.objects.store_writer import StoreWriter
from blockstore.runtime.machine.exit_hooks import call_at_exit
from blockstore.runtime.machine.process_id import process_id
from blockstore.runtime.machine.reentrancy import run_deferred_closes, try_defer_close

log = logging.getLogger("blockstore.api")


class _OpenFile:
    """The registry's entry for one file."""

    def __init__(self, buffer: io.BufferedWriter | io.BufferedRandom, bridge: Bridge) -> None:
        self.buffer, self.bridge, self.opener = buffer, bridge, process_id()
        self.text: weakref.ref[io.TextIOWrapper] | None = None
        self._closing = threading.RLock()  # A store must not close during another thread's close of the file.
        _files[self] = None
        call_at_exit(_flush_files)  # This moves the flush ahead of the closing of the store.

    def __repr__(self) -> str:
        return f"file {self.buffer.name!r}"

    @property
    def is_open(self) -> bool:
        with suppress(ValueError):  # The buffer was detached from its raw file.
            return not self.buffer.closed
        return False

    def find_outermost(self) -> io.IOBase:
        """Return the text layer, which can hold data after `reconfigure`, or else the buffer."""
        text = None if self.text is None else self.text()
        return self.buffer if text is None or text.buffer is None else text

    def close(self) -> None:
        if not try_defer_close(self.close):
            # In a child, the lock may belong to a thread that did not survive the fork.
            with self._closing if self.opener == process_id() else nullcontext():
                try:
                    self.buffer.close()
                finally:
                    _files.pop(self, None)

    def forget_if_closed(self) -> None:
        """Drop the entry if the program has closed or detached the raw file itself."""
        if not self.is_open:
            _files.pop(self, None)


_files: dict[_OpenFile, None] = {}


class TreeWriter(StoreWriter):
    """A buffered file of a tree that is open for writing."""

    def __init__(self, buffer: io.BufferedWriter | io.BufferedRandom, bridge: Bridge) -> None:
        self._buffer: Any = buffer
        self._entry = _OpenFile(buffer, bridge)

    def close(self) -> None:
        self._entry.close()

    def __del__(self) -> None:
        self._entry.forget_if_closed()
        super().__del__()


class TreeUpdater(TreeWriter):
    """A buffered file of a tree that is open for reading and writing."""

    def readable(self) -> bool:
        return True

    def read(self, size: int | None = -1, /) -> bytes:
        return bytes(self._buffer.read(size))

    def read1(self, size: int = -1, /) -> bytes:
        return bytes(self._buffer.read1(size))

    def readline(self, size: int | None = -1, /) -> bytes:
        return bytes(self._buffer.readline(size))

    def peek(self, size: int = 0, /) -> bytes:
        return bytes(self._buffer.peek(size))


class TreeTextWriter(io.TextIOWrapper):
    """A text file of a tree that is open for writing. It passes each write to its buffer."""

    def __init__(
        self, file: TreeWriter, encoding: str, errors: str | None, newline: str | None, line_buffering: bool
    ) -> None:
        super().__init__(file, encoding, errors, newline, line_buffering, write_through=True)
        file._entry.text = weakref.ref(self)

    def close(self) -> None:
        if not try_defer_close(self.close):  # The base class would flush first.
            super().close()


def close_files(bridge: Bridge) -> None:
    """Close all files of a store, newest first, and raise the error of any that could not be written."""
    run_deferred_closes()
    with ExitStack() as stack:
        for file in _find_files():
            if file.bridge is bridge:
                stack.callback(_close_all_layers, file)


def _close_all_layers(file: _OpenFile) -> None:
    file.forget_if_closed()
    if file in _files:
        try:
            if (outermost := file.find_outermost()) is not file.buffer:
                outermost.close()
        finally:
            file.close()


def _flush_files() -> None:
    """Flush all files. They stay open, because the finalizer of a wrapper may still write to a cluster."""
    run_deferred_closes()
    for file in _find_files():
        try:
            if file.is_open:
                file.find_outermost().flush()
        except Exception as error:  # No caller is left to receive it.
            name = file.buffer.name
            log.error("File %r was still open at exit, and its last data may not be stored: %s", name, error)


def _find_files() -> list[_OpenFile]:
    """Return the files that this process has opened."""
    return [file for file in list(_files) if file.opener == process_id()]
