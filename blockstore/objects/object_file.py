"""Standard `io` file objects for reading and writing objects.

Reads fetch one block at a time. Writes are collected (`write_buffer.py`) and become the object when the file
is closed. They are discarded if the `with` block fails or the file is never closed.

Python hides `ResourceWarning` by default, and `frame.to_csv(bucket.open("x.csv", "w"))` looks correct. An
unclosed file is therefore also reported with a log warning, which is visible by default.
"""

from __future__ import annotations

import atexit
import fcntl
import io
import logging
import operator
import os
import tempfile
import threading
import warnings
import weakref
from collections.abc import Callable, Coroutine, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from types import TracebackType
from typing import Any, BinaryIO, Self, TypeVar, cast

from blockstore.arguments.boundary import check_arguments
from blockstore.arguments.buffers import view_data
from blockstore.client.reads.snapshot_reader import VersionSource
from blockstore.errors import BlockStoreError, InvalidRequest
from blockstore.ids import KiB
from blockstore.models.bucket import ObjectInfo
from blockstore.objects.file_mode import FileMode
from blockstore.objects.object_reader import OpenVersion, fetch_block, seek_position
from blockstore.objects.part_writer import RunUpload, UploadTarget
from blockstore.objects.with_block import WithBlock
from blockstore.objects.write_buffer import ObjectWriteBuffer, PutWriteBuffer
from blockstore.public import public
from blockstore.runtime.machine.exit_hooks import call_at_exit, cancel_call_at_exit
from blockstore.runtime.machine.fork_safety import no_forks
from blockstore.runtime.machine.process_id import process_id
from blockstore.runtime.result_buffer import BytesAssembler

log = logging.getLogger("blockstore.api")
T = TypeVar("T")

RunFetch = Callable[[Callable[[VersionSource], Coroutine[Any, Any, bytes]]], bytes]
"""A function that runs an async fetch with the bucket's session and blocks for the result."""

FILE_BUFFER_BYTES = 64 * KiB
"""The buffer size for small reads and lines. Larger reads bypass the buffer."""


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
    draft: ObjectWriteBuffer, put: PutWriteBuffer, run_upload: RunUpload
) -> ObjectWriter | TextObjectWriter:
    """Return a binary or text writer, depending on the mode of `draft`."""
    file, mode = ObjectWriter(draft, put, UploadTarget(draft.name, run_upload)), draft.mode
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
    exception, a write fails or the file is never closed.

    Attributes:
        name: The name of the object.
        info: Information about the stored object, or `None` until the file has been closed successfully.
    """

    _is_collected = False

    def __init__(
        self, draft: ObjectWriteBuffer, put: PutWriteBuffer, target: UploadTarget | None = None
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
        self._report_unclosed = partial(_log_unclosed_file, draft, process_id())
        call_at_exit(self._report_unclosed)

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
        draft, view = self._draft, view_data(data).cast("B")
        with self._lock:
            self._check_intact()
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
            return self._change(self._draft.truncate, size)

    @check_arguments
    def set_metadata(self, metadata: dict[str, str]) -> None:
        """Set the metadata to store with the object when the file is closed."""
        self._draft.metadata, self._draft.is_changed = dict(metadata), True

    def close(self) -> None:
        """Close the file and store any written data as the object.

        The write is atomic, and durable when this method returns. The file is closed even if storing fails.
        If an earlier write failed, its error is raised again and nothing is stored.

        While an exception from inside the file's own `with` block is being handled, the file is only marked
        as closed. It is then stored at the end of that block, unless the block raises.

        Raises:
            InvalidRequest: This is a forked child, and the file belongs to another process.
            PreconditionFailed: Another client changed the object while it was open in mode `a` or `r+`.
                Nothing was written.
            Unavailable: The timeout expired. The write may or may not have happened.
        """
        if self._is_collected:  # The destructors of a cycle run in any order.
            raise InvalidRequest(
                f"Object {self.name!r} was not written, because its file was garbage-collected before this "
                "call. Close files in a `with` block instead of in `__del__`."
            )
        if self.closed or self._block.try_defer_close():
            return
        with self._lock:
            if not self.closed:  # Another thread may have closed the file.
                try:
                    self._check_intact()
                    self.info = self._change(self._store, self._draft)
                finally:
                    self.discard()

    def discard(self) -> None:
        """Close the file without storing anything, and delete the parts that it has uploaded."""
        cancel_call_at_exit(self._report_unclosed)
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
        if error is None:
            self.close()
        else:
            self.discard()

    def __del__(self) -> None:
        if not self.closed or self._block.is_close_deferred:
            warnings.warn(
                f"Object {self._draft.name!r} was not written because its file was never closed.",
                ResourceWarning,
                source=self,
                stacklevel=2,
            )
            if cancel_call_at_exit(self._report_unclosed):
                self._report_unclosed()
            self._is_collected = self._draft.is_changed
            self._draft.parts = None  # A finalizer must not wait for the store. The parts expire.
            self.discard()

    def _store(self, draft: ObjectWriteBuffer) -> ObjectInfo:
        with self._fork_guard.storing():
            if draft.parts is None:
                return self._put(draft)
            return draft.parts.commit(draft.metadata, is_new=draft.mode.begins == "x")

    def _change(self, work: Callable[[Any], T], argument: object) -> T:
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


def _log_unclosed_file(draft: ObjectWriteBuffer, opener: int) -> None:
    """Log that an unclosed file was not stored, except in a forked child, where the parent owns the file."""
    if draft.is_changed and process_id() == opener:
        log.warning(
            "Object %r was not written because its file was never closed. Use a `with` block or call "
            "close().",
            draft.name,
        )


class TextObjectWriter(io.TextIOWrapper):
    """A writable text file that is stored as an object when it is closed. See `ObjectWriter`."""

    def discard(self) -> None:
        """Close the file without storing anything."""
        cast("ObjectWriter", self.buffer).discard()

    def close(self) -> None:
        """Close the file and store it. See `ObjectWriter.close`."""
        if self.closed:
            self.buffer.close()  # This raises if the file was discarded by its destructor.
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
        # Discard first, or the text layer would close and store it.
        cast("ObjectWriter", self.buffer).__del__()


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
