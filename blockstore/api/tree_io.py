"""The raw `io` file that the blocking `FileTree.open` returns, directly or inside a buffer."""

from __future__ import annotations

import errno
import io
import os
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any, Protocol

from blockstore.api import file_tree as async_tree
from blockstore.arguments.buffers import view_data
from blockstore.errors import BlockStoreError
from blockstore.models.tree import FILE_BYTES_MAX, AnyPath, path_text
from blockstore.models.tree_rules import refuse
from blockstore.runtime.machine.reentrancy import run_call, try_defer_close
from blockstore.trees.client_state import TreeClientState
from blockstore.trees.content.writing import FileWriteCache
from blockstore.trees.file_handle import TreeFile


class _BlockingTree(Protocol):
    """The members of the blocking `FileTree` that its open files use."""

    _names: TreeClientState

    def _run[T](self, work: Callable[[async_tree.FileTree], Coroutine[Any, Any, T]]) -> T: ...


class TreeIO(io.RawIOBase):
    """An unbuffered open file in a file tree."""

    def __init__(self, tree: _BlockingTree, path: AnyPath, flags: int, file: TreeFile) -> None:
        super().__init__()
        self._tree, self.name, self._flags = tree, path_text(path), flags
        self._home, self._ino, self._data, self._at = file._home, file._ino, 0, 0
        self._known = deque[FileWriteCache](maxlen=1)

    def _run[T](self, work: Callable[[TreeFile], Coroutine[Any, Any, T]]) -> T:
        """Run `work` on an async file that is recreated for the current thread and process."""

        async def run_on_file(tree: async_tree.FileTree) -> tuple[T, bytes, int]:
            file = TreeFile(tree._context, self.name, self._home, self._ino, self._known)
            file._data = self._data
            return await work(file), file._home, file._data

        if self.closed:
            raise ValueError("I/O operation on closed file.")
        result, self._home, self._data = self._tree._run(run_on_file)
        return result

    def readable(self) -> bool:
        return self._flags & os.O_ACCMODE != os.O_WRONLY

    def writable(self) -> bool:
        return self._flags & os.O_ACCMODE != os.O_RDONLY

    def seekable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        view = memoryview(buffer).cast("B")
        data = self._read(len(view))
        view[: len(data)] = data
        return len(data)

    def readall(self) -> bytes:
        """Read the rest of the file with one call, which returns one version of it."""
        return self._read(FILE_BYTES_MAX)

    def _read(self, n_bytes: int) -> bytes:
        if not self.readable():
            raise io.UnsupportedOperation("not readable")
        data = self._run(lambda file: file.read(self._at, n_bytes))
        self._at += len(data)
        return data

    def write(self, data: Any) -> int:
        if not self.writable():
            raise io.UnsupportedOperation("not writable")
        view = view_data(data).cast("B")
        if self._flags & os.O_APPEND:
            self._at = self._run(lambda file: file.append(view))
        elif view:
            self._run(lambda file: file.write(self._at, view))
            self._at += len(view)
        return len(view)

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        base = {os.SEEK_SET: 0, os.SEEK_CUR: self._at}.get(whence)
        if base is None:
            base = self._run(lambda file: file.size())
        if base + offset < 0:
            refuse(errno.EINVAL, self.name)
        self._at = base + offset
        return self._at

    def tell(self) -> int:
        return self._at

    def truncate(self, size: int | None = None) -> int:
        if not self.writable():
            raise io.UnsupportedOperation("not writable")
        new_size = self._at if size is None else size
        self._run(lambda file: file.truncate(new_size))
        return new_size

    def stat(self) -> os.stat_result:
        return self._run(lambda file: file.stat())

    def close(self) -> None:
        if not self.closed and not try_defer_close(self.close):
            try:
                is_held = self.writable() and run_call(self._tree._names.writers.end, self._ino)
                if run_call(self._tree._names.close, self._ino):
                    self._run(lambda file: file._clear())
                if is_held:
                    with suppress(BlockStoreError):  # The store may be closed, and the data is durable.
                        self._run(lambda file: file._send_closes())
            finally:
                super().close()
