"""Standard `io` file objects for reading and writing objects.

Reads fetch one block at a time. Writes are collected (`write_buffer.py`) and become the object when the file
is closed. They are discarded if the writer fails (`with_block.py`). A file that is never closed replaces no
object (`unclosed_files.py`).
"""

from __future__ import annotations

import atexit
import errno
import fcntl
import io
import operator
import os
import tempfile
import threading
import warnings
import weakref
from collections.abc import Callable, Coroutine, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from types import TracebackType
from typing import Any, BinaryIO, Self, cast

from blockstore.arguments.boundary import check_arguments
from blockstore.arguments.buffers import view_data
from blockstore.client.reads.snapshot_reader import VersionSource
from blockstore.errors import BlockStoreError, InvalidRequest
from blockstore.ids import KiB
from blockstore.models.bucket import ObjectInfo
from blockstore.objects.file_mode import FileMode
from blockstore.objects.object_reader import OpenVersion, fetch_block, seek_position
from blockstore.objects.part_writer import RunUpload, UploadTarget
from blockstore.objects.unclosed_files import OpenFileRecord
from blockstore.objects.with_block import WithBlock, raise_interruption
from blockstore.objects.write_buffer import ObjectWriteBuffer, PutWriteBuffer
from blockstore.public import public
from blockstore.runtime.machine.fork_safety import no_forks
from blockstore.runtime.machine.process_id import process_id
from blockstore.runtime.result_buffer import BytesAssembler

RunFetch = Callable[[Callable[[VersionSource], Coroutine[Any, Any, bytes]]], bytes]
"""A function that runs an async fetch with the bucket's session and blocks for the result."""

FILE_BUFFER_BYTES = 64 * KiB
"""The buffer size for small reads and lines. Larger reads bypass the buffer."""

_FAILED_WRITE = "one of its writes had failed"


class _SharedFlags:
    """Bytes that forked processes share and lock. The kernel releases the locks of a process that dies."""

    def __init__(self, n_flags: int) -> None:
        with tempfile.TemporaryFile() as file:
            file.write(bytes(n_flags))  # Setting a flag must not need disk space.
            self.fd = os.dup(file.fileno())
        weakref.finalize(self, os.close, self.fd).atexit = False


class ForkGuard:
    """The right of this process to use and store one open file.

    A child gets its own copy of contents that are in memory. It may store that copy only if no other process
    has begun to store the file. The opener may always store it, and waits for a child that is doing so. A
    stale copy therefore never replaces the opener's object.

    The processes agree through one byte per file in an unnamed temporary file, which is created only at a
    fork. Contents that are in a temporary file belong to the parent, and the child loses its access to them.
    """

    def __init__(self, name: str, file: BinaryIO) -> None:
        self._name, self._file = name, file
        self._opener = self._user = process_id()
        self._flag: tuple[_SharedFlags, int] | None = None
        self._is_detached = False
        with no_forks:
            _guards.add(self)

    def check_access(self) -> None:
        """Raise InvalidRequest if the contents are in a temporary file of the parent process."""
        self.detach_if_inherited()
        if self._is_detached:
            raise InvalidRequest(
                f"Cannot use {self._name!r} in a forked process, because its contents are in a temporary "
                "file of the parent process. Open the file after the fork."
            )

    @contextmanager
    def storing(self) -> Iterator[None]:
        """Keep other processes from storing the file, and children from doing so afterward.

        Raises:
            InvalidRequest: This is a forked child, and its copy may be stale.
        """
        self.check_access()
        if self._flag is None:
            self._check_opener()
            yield
            return
        flags, offset = self._flag
        fcntl.lockf(flags.fd, fcntl.LOCK_EX, 1, offset)
        try:
            if os.pread(flags.fd, 1, offset) != b"\0":
                self._check_opener()
            os.pwrite(flags.fd, b"\1", offset)
            yield
        finally:
            fcntl.lockf(flags.fd, fcntl.LOCK_UN, 1, offset)

    def release(self) -> None:
        """Stop guarding a file that has been stored or discarded."""
        self._flag = None

    def _check_opener(self) -> None:
        if process_id() != self._opener:
            raise InvalidRequest(
                f"Cannot store {self._name!r} in a forked process, because another process may already have "
                "stored its own copy of the file. Open the file after the fork."
            )

    def detach_if_inherited(self) -> None:
        """Redirect the descriptor, because closing the file would flush the parent's buffer a second time.

        A fork in C runs no hook, so this must also precede every use of the file, including its close.
        """
        if self._user == process_id():
            return
        self._user = process_id()
        if not self._file.closed and getattr(self._file, "name", None) is not None:  # It has left memory.
            self._is_detached = True
            with open(os.devnull, "r+b", buffering=0) as null:
                os.dup2(null.fileno(), self._file.fileno(), inheritable=False)


_guards = weakref.WeakSet[ForkGuard]()


def _share_flags() -> None:
    """Give each file that this process opened a flag. A child cannot store a file that has none."""
    with no_forks:
        opened = [guard for guard in _guards if guard._opener == process_id() and not guard._file.closed]
        guards = [guard for guard in opened if guard._flag is None]
        if guards:
            flags = _SharedFlags(len(guards))
            for offset, guard in enumerate(guards):
                guard._flag = flags, offset


def _detach_temporary_files() -> None:
    for guard in list(_guards):
        guard.detach_if_inherited()


os.register_at_fork(before=_share_flags, after_in_child=_detach_temporary_files)
atexit.register(_detach_temporary_files)


def read_text(file: ObjectReader, mode: FileMode) -> io.TextIOWrapper:
    """Wrap a binary reader in a text file with the mode's encoding and newline settings."""
    return io.TextIOWrapper(file, mode.encoding, mode.errors, mode.newline)


def open_writer(
    draft: ObjectWriteBuffer, put: PutWriteBuffer, run_upload: RunUpload, store: object = None
) -> ObjectWriter | TextObjectWriter:
    """Return a binary or text writer, depending on the mode of `draft`. See `OpenFileRecord.store`."""
    file, mode = ObjectWriter(draft, put, UploadTarget(draft.name, run_upload), store), draft.mode
    if not mode.is_text:
        return file
    # An unclosed file that continues an object is reported only if it has seen a change.
    return TextObjectWriter(
        file, mode.encoding, mode.errors, mode.newline, write_through=not draft.is_changed
    )


@public("blockstore")
class ObjectWriter(io.BufferedIOBase):
    """A writable binary file, as returned by `Bucket.open`.

    The object appears atomically when the file is closed. Nothing is stored if the `with` block raises an
    exception, a write fails or the file is closed during an exception.

    A file that is never closed is stored only if its name is free. Otherwise `Store.close` raises
    `InvalidRequest`, or the program exits with code 120.

    Attributes:
        name: The name of the object.
        info: Information about the stored object, or `None` until the file has been closed successfully.
    """

    def __init__(
        self,
        draft: ObjectWriteBuffer,
        put: PutWriteBuffer,
        target: UploadTarget | None = None,
        store: object = None,
    ) -> None:
        if draft.mode.begins in "wx" and not draft.mode.updates:
            draft.target = target
        self._lock = threading.RLock()
        self._is_changing = False
        self._failure: BaseException | None = None
        self._draft = draft
        self._put = put
        self._block = WithBlock()
        self._fork_guard = ForkGuard(draft.name, draft.file)
        self.name = draft.name
        self.info: ObjectInfo | None = None
        self._record = OpenFileRecord(self, draft, self._block, store)

    @property
    def closed(self) -> bool:
        """Whether the file is closed."""
        return self._block.is_close_deferred or super().closed

    def readable(self) -> bool:
        """Return whether the mode allows reading."""
        return self._draft.mode.reads

    def writable(self) -> bool:
        """Return `True`, because the file is always writable."""
        return True

    def seekable(self) -> bool:
        """Return `True`, because the file is always seekable."""
        return True

    def read(self, size: int | None = -1, /) -> bytes:
        """Read up to `size` bytes. By default, read to the end."""
        self._check_readable()
        return self._draft.file.read(-1 if size is None else size)

    def read1(self, size: int = -1, /) -> bytes:
        """Read up to `size` bytes, as `read` does."""
        return self.read(size)

    def readline(self, size: int | None = -1, /) -> bytes:
        """Read one line of at most `size` bytes."""
        self._check_readable()
        return self._draft.file.readline(-1 if size is None else size)

    def write(self, data: Any, /) -> int:
        """Write `data` and return the number of bytes written.

        After either error below, nothing is stored, and later writes and `close` fail too.

        Raises:
            OSError: Writing to the local temporary file failed.
            Unavailable: The timeout expired while a part was being uploaded.
        """
        try:
            draft, view = self._draft, view_data(data).cast("B")
            if draft.file.closed and view:
                self._record.note_late_write()
        except Exception:
            self._record.objection = _FAILED_WRITE
            raise
        with self._lock:
            self._check_intact()
            self._record.note_change()
            if draft.mode.begins == "a":
                draft.file.seek(0, io.SEEK_END)
            draft.is_changed = True
            if not draft.is_local_write(len(view)):
                self._change(draft.write, view)
                return len(view)
            try:
                draft.file.write(view)
            except OSError as error:  # The local disk is full. Partial data must not become the object.
                self._fail(error)
                raise
        return len(view)

    def seek(self, offset: int, whence: int = io.SEEK_SET, /) -> int:
        """Move to `offset`, relative to `whence`, and return the new position."""
        with self._lock:
            self._check_intact()
            return self._draft.cursor.seek(offset, whence)

    def tell(self) -> int:
        """Return the current position."""
        with self._lock:
            self._check_intact()
            return self._draft.cursor.tell()

    def truncate(self, size: int | None = None, /) -> int:
        """Truncate the file to `size` bytes, or at the current position by default."""
        with self._lock:
            self._check_intact()
            size = self.tell() if size is None else operator.index(size)
            if size < 0:
                raise ValueError(f"negative size value {size}")
            self._draft.is_changed = True
            self._record.note_change()
            return self._change(self._draft.truncate, size)

    @check_arguments
    def set_metadata(self, metadata: dict[str, str]) -> None:
        """Set the metadata to store with the object when the file is closed."""
        self._draft.metadata, self._draft.is_changed = dict(metadata), True

    def close(self, *, partial: bool = False) -> None:
        """Close the file and store any written data as the object.

        The write is atomic, and durable when this method returns. The file is closed even if storing fails.
        If an earlier write failed, its error is raised again and nothing is stored.

        While an exception from inside the file's own `with` block is being handled, the file is only marked
        as closed. It is then stored at the end of that block, unless the block raises.

        Outside that block, a close during an exception that arose after `open` stores nothing, and raises
        that exception again with a note. It raises `InvalidRequest` instead of an exception that would look
        like success, such as `SystemExit(0)`. A close from a finalizer leaves the file unclosed.

        Args:
            partial: Store what has been written, even during an exception.

        Raises:
            InvalidRequest: This is a forked child, and the file belongs to another process.
            PreconditionFailed: Another client changed the object while it was open in mode `a` or `r+`.
                Nothing was written.
            Unavailable: The timeout expired. The write may or may not have happened.
        """
        if partial:
            self._block.is_close_deferred = False
        elif self.closed or self._record.ignores_close() or self._block.try_defer_close():
            return
        elif self._draft.is_changed and (error := self._block.find_interruption()) is not None:
            self.discard()
            raise_interruption(error, self.name)
        self._complete()

    def _complete(self) -> None:
        """Store the file, whose writer has finished."""
        with self._lock:
            if not self.closed:  # Another thread may have closed the file.
                try:
                    self._check_intact()
                    self.info = self._change(self._store, self._draft)
                finally:
                    self.discard()

    def discard(self) -> None:
        """Close the file without storing anything, and delete the parts that it has uploaded."""
        self._record.release()
        self._block.forget_exceptions()
        self._block.is_close_deferred = False
        try:
            self._fork_guard.detach_if_inherited()
            self._draft.file.close()
        finally:
            super().close()
            self._is_changing, self._failure = False, None
            self._fork_guard.release()
            self._draft.discard_parts()

    def __enter__(self) -> Self:
        super().__enter__()
        self._block.enter()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._block.leave()
        if error is not None:
            self.discard()
        elif not self.closed and not self._block.try_defer_close():
            self._complete()

    def __del__(self) -> None:
        if self._record.is_pending:
            drop_unclosed(self)
        elif not self._draft.file.closed:  # An async close was cancelled, or the file belongs to a parent.
            self._draft.parts = None
            self.discard()

    def _dealloc_warn(self, source: object) -> None:
        """Receive the notice that the wrappers of `io` send before their finalizer closes the file."""
        self._record.is_next_close_implicit = True

    def _store_if_absent(self) -> None:
        """Store the contents of an unclosed file. Raise FileExistsError if its name is taken."""
        with self._lock:
            self._check_intact()
            if self._draft.continues is not None:
                raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), self.name)
            self._draft.mode = replace(self._draft.mode, begins="x")
            self.info = self._change(self._store, self._draft)

    def _store(self, draft: ObjectWriteBuffer) -> ObjectInfo:
        with self._fork_guard.storing():
            if draft.parts is None:
                return self._put(draft)
            return draft.parts.commit(draft.metadata, is_new=draft.mode.begins == "x")

    def _change[T](self, work: Callable[[Any], T], argument: object) -> T:
        """Run a step whose interruption leaves the contents undefined, so that they must never be stored."""
        self._is_changing = True
        try:
            result = work(argument)
        except BaseException as error:
            self._fail(error)
            raise
        self._is_changing = False
        return result

    def _fail(self, error: BaseException) -> None:
        """Drop the local contents. The writer stays open, so that `close` reports the error."""
        self._is_changing, self._failure = True, error
        self._record.objection = _FAILED_WRITE
        with suppress(OSError):
            self._draft.file.close()

    def _check_intact(self) -> None:
        """Raise unless the file is open and every earlier change has finished."""
        if self._is_changing:
            if isinstance(self._failure, BlockStoreError | OSError):
                raise self._failure
            raise InvalidRequest(
                f"Object {self.name!r} cannot be stored, because an earlier write to its file was "
                "interrupted. Write the object again."
            ) from self._failure
        if self._draft.file.closed or self._block.is_close_deferred:
            raise ValueError("I/O operation on closed file.")
        self._fork_guard.check_access()

    def _check_readable(self) -> None:
        if not self.readable():
            raise io.UnsupportedOperation("not readable")
        self._check_intact()


def record_of(file: ObjectWriter) -> OpenFileRecord:
    """Return the record that decides what becomes of the file if it is never closed."""
    return file._record


def drop_unclosed(file: ObjectWriter) -> None:
    """Settle a file from the finalizer of its last handle, and warn as Python does for a local file."""
    file._record.drop(file)
    warnings.warn(f"The file of object {file.name!r} was never closed.", ResourceWarning, stacklevel=3)


class TextObjectWriter(io.TextIOWrapper):
    """A writable text file that is stored as an object when it is closed. See `ObjectWriter`."""

    def discard(self) -> None:
        """Close the file without storing anything."""
        cast("ObjectWriter", self.buffer).discard()

    def close(self, *, partial: bool = False) -> None:
        """Close the file and store it. See `ObjectWriter.close`."""
        if partial:
            if not self.closed:
                self.flush()
            cast("ObjectWriter", self.buffer).close(partial=True)
        super().close()

    def __enter__(self) -> Self:
        cast("ObjectWriter", self.buffer).__enter__()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        with ExitStack() as stack:
            # The buffer stores the file, or discards it if the last text cannot be written.
            stack.push(cast("ObjectWriter", self.buffer))
            if error is not None:
                self.discard()
            elif not self.closed:
                self.flush()

    def __del__(self) -> None:
        # The buffer has its own finalizer. In a cycle, a wrapper that is finalized later may still write.
        with suppress(ValueError, OSError, BlockStoreError):  # It is closed, or knows that the write failed.
            self.reconfigure(write_through=True)


@public("blockstore")
class ObjectReader(io.BufferedReader):
    """A seekable, read-only binary file, as returned by `Bucket.open` and `Snapshot.open`.

    The file always reads the version that existed when it was opened. If the object is replaced or deleted
    and the old data is reclaimed, reads raise `PreconditionFailed`.

    Attributes:
        info: Information about the version that was opened.
    """

    def __init__(self, ask: RunFetch, version: OpenVersion) -> None:
        super().__init__(cast("io.RawIOBase", _RawObject(ask, version)), FILE_BUFFER_BYTES)
        self.info = version.info


class _RawObject(io.RawIOBase):
    def __init__(self, run_fetch: RunFetch, version: OpenVersion) -> None:
        self._run_fetch = run_fetch
        self._version = version
        self._position = 0
        self.name = version.info.name

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        view = memoryview(buffer).cast("B")
        part = self._read_part(view.nbytes)
        view[: part.nbytes] = part
        return part.nbytes

    def readall(self) -> bytes:
        n_left = max(0, self._version.info.size - self._position)
        result = BytesAssembler(n_left)
        while n_left:
            part = self._read_part(n_left)
            result.add(part)
            n_left -= part.nbytes
        return result.take()

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        self._position = seek_position(offset, whence, self._position, self._version.info.size)
        return self._position

    def tell(self) -> int:
        return self._position

    def _read_part(self, length: int) -> memoryview:
        """Read up to `length` bytes and advance the position. The result is empty only at the end."""
        if self.closed:
            raise ValueError("I/O operation on closed file.")
        version = self._version
        part = version.find(self._position, length)
        if part is None:
            start, end = version.plan(self._position, length)
            block = self._run_fetch(lambda session: fetch_block(session, version, start, end))
            version.keep(start, block)
            part = memoryview(block)[:length]
        self._position += part.nbytes
        return part
