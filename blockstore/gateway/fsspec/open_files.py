"""File objects and transactions for fsspec. Written files appear atomically when they are closed."""

from __future__ import annotations

import io
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, ExitStack, suppress
from tempfile import SpooledTemporaryFile
from types import TracebackType
from typing import Any, BinaryIO, Protocol, Self, cast

from fsspec.compression import compr
from fsspec.transaction import Transaction

from blockstore.config import INLINE_BYTES_MAX
from blockstore.errors import BlockStoreError, InvalidRequest, PreconditionFailed
from blockstore.gateway.fsspec.volume_files import FileContent, Info, RawReadFile
from blockstore.objects.file_mode import parse_mode
from blockstore.objects.object_file import ObjectWriter, drop_unclosed, record_of
from blockstore.objects.part_writer import PartWriter, UploadTarget
from blockstore.objects.store_writer import StoreWriter
from blockstore.objects.write_buffer import MEMORY_BYTES, ObjectWriteBuffer


class FileOwner(Protocol):
    """The file system that opened a file, limited to the methods that the file calls."""

    def open(self, path: str, mode: str, *, block_size: int | None, version_id: str | None) -> ReadFile:
        """Open a file. This module calls it only to reopen an unpickled `ReadFile`."""

    def put_contents(self, contents: Sequence[tuple[str, FileContent]]) -> None:
        """Store each content at its path."""


class ReadFile(io.BufferedReader):
    """A picklable reader. Unpickling reopens the same version of the file at the same position."""

    mode = "rb"

    def __init__(self, fs: FileOwner, path: str, opened: RawReadFile, block_size: int | None) -> None:
        super().__init__(opened.raw, block_size or opened.buffer_bytes)
        self.fs, self.path, self.details = fs, path, opened.info
        self.size: int = opened.info["size"]
        self._block_size = block_size

    def info(self) -> Info:
        """Return the details of the version that was opened, in the format of `fs.info`."""
        return self.details

    def __reduce__(self) -> tuple[Callable[..., ReadFile], tuple[Any, ...]]:
        return _reopen, (self.fs, self.path, self._block_size, self.details, self.tell())

    def __reduce_ex__(self, protocol: object) -> tuple[Callable[..., ReadFile], tuple[Any, ...]]:
        return self.__reduce__()


def _reopen(fs: FileOwner, path: str, block_size: int | None, details: Info, position: int) -> ReadFile:
    """Reopen a pickled file at `position`, failing if it has been replaced."""
    file = fs.open(path, "rb", block_size=block_size, version_id=details.get("VersionId"))
    if file.details != details:
        file.close()
        raise PreconditionFailed(f"Cannot reopen the pickled file {path} because it has been replaced.")
    file.seek(position)
    return file


class SpooledWriteFile(ObjectWriter):
    """A file that stays invisible until it is closed or, in a transaction, until that commits."""

    def __init__(
        self,
        fs: FileOwner,
        path: str,
        mode: str,
        *,
        autocommit: bool,
        target: UploadTarget | None,
        store: object,
    ) -> None:
        file = cast("BinaryIO", SpooledTemporaryFile(MEMORY_BYTES))  # noqa: SIM115 - `discard` closes it
        draft = ObjectWriteBuffer(path, parse_mode(mode), file)
        super().__init__(draft, lambda draft: store_draft(fs, draft), target, store)
        self.fs, self.path, self.mode = fs, path, mode
        self.autocommit = autocommit
        self.is_complete = False
        if not autocommit:
            self._record.objection = "its transaction was never committed"

    def content(self) -> FileContent:
        """Return the spooled data as a `FileContent`."""
        return content_of(self._draft)

    @property
    def has_parts(self) -> bool:
        """Whether the file has uploaded parts, so that it cannot be stored in a batch."""
        return self._draft.parts is not None

    def storing(self) -> AbstractContextManager[None]:
        """Guard the file against forked processes while a transaction stores its `content`."""
        return self._fork_guard.storing()

    def commit(self) -> None:
        """Store a file that was opened with `autocommit=False` outside a transaction."""
        try:
            self._check_intact()
            self._store(self._draft)
        finally:
            self.discard()

    @property
    def closed(self) -> bool:
        return self.is_complete or super().closed

    @property
    def is_unfinished(self) -> bool:
        """Whether the file is open, or waits for the end of its `with` block."""
        return not self.closed or self._block.is_close_deferred

    def _complete(self) -> None:
        """Store the file, or only mark it complete if it belongs to a transaction."""
        if self.autocommit:
            super()._complete()
        elif not self.closed:
            try:
                self._check_intact()
                if self._draft.parts is not None:
                    self._change(PartWriter.flush, self._draft.parts)
            except BaseException:
                self.discard()
                raise
            self.is_complete = True

    def discard(self) -> None:
        """Drop the written data without storing it."""
        self.is_complete = False
        super().discard()

    def write(self, data: Any, /) -> int:
        if self.is_complete:
            raise ValueError("I/O operation on closed file.")
        return super().write(data)


def store_draft(fs: FileOwner, draft: ObjectWriteBuffer) -> Any:
    """Store the buffered file.

    This is not a method, because a bound method would create a reference cycle and delay the file's cleanup.
    """
    fs.put_contents([(draft.name, content_of(draft))])


def content_of(draft: ObjectWriteBuffer) -> FileContent:
    """Return the written data for `FileDataset.put`. The file system fills in the name."""
    size = draft.file.seek(0, io.SEEK_END)
    draft.file.seek(0)
    data = draft.file.read() if size <= INLINE_BYTES_MAX else draft.file
    return FileContent("", data, is_new=draft.mode.begins == "x", metadata=draft.metadata)


class BatchTransaction(Transaction):  # type: ignore[misc]  # fsspec has no types
    """A transaction that stores its files when it commits, and stores nothing if it is aborted."""

    fs: Any

    def __init__(self, fs: FileOwner, **options: Any) -> None:
        super().__init__(fs, **options)
        self._n_files_at_entry = list[int]()  # one number for each enclosing `with` block
        self._is_open = False

    def start(self) -> None:
        """Start the transaction unless one is already open."""
        if not self._is_open:  # otherwise fsspec would forget the files written so far
            super().start()
            self._is_open = True

    def __enter__(self) -> Self:
        self.start()
        self._n_files_at_entry.append(len(self.files))
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Commit if this is the outermost block. An inner block that fails discards its own files."""
        n_files = self._n_files_at_entry.pop()
        if not self._n_files_at_entry:
            self.complete(commit=kind is None)
        elif kind is not None:
            while len(self.files) > n_files:
                self.files.pop().discard()

    def pending_paths(self) -> set[str]:
        """Return the paths of the transaction's files that are open or complete."""
        return {file.path for file in self.files if file.is_complete or file.is_unfinished}

    def will_write(self, path: str) -> bool:
        """Return True if the transaction has a pending write to `path`."""
        return path in self.pending_paths()

    def complete(self, commit: bool = True) -> None:
        """End the transaction, storing its completed files if `commit` is set."""
        fs = self.fs
        if fs is None:  # it has ended already
            return
        files = cast("list[SpooledWriteFile]", list(self.files))
        try:
            if commit:
                if unclosed := [file.path for file in files if file.is_unfinished]:
                    raise InvalidRequest(
                        f"{unclosed[0]!r} was still open at the end of the transaction, so nothing was "
                        "stored. Close every file inside the transaction."
                    )
                last = {file.path: file for file in files if file.is_complete}
                # Large files come first, so that a manifest does not appear before them.
                for path in [path for path, file in last.items() if file.has_parts]:
                    last.pop(path).commit()
                with ExitStack() as stack:
                    for file in last.values():
                        stack.enter_context(file.storing())
                    fs.put_contents([(path, file.content()) for path, file in last.items()])
        finally:
            for file in files:
                file.discard()
            self.files.clear()
            self._is_open = False
            super().complete(commit=False)  # detaches the transaction from the file system


class CompressingWriter(StoreWriter):
    """A file that compresses what is written to it.

    Closing it also closes the underlying file, which fsspec would leave to the garbage collector.
    """

    def __init__(self, file: Any, compression: str) -> None:
        self._file = file
        super().__init__(compr[compression](file, mode="w"))
        # A file that waits for a commit stays with its transaction.
        self._is_handle = isinstance(file, ObjectWriter) and getattr(file, "autocommit", True)
        if self._is_handle:
            record_of(file).hand_over(self, self._buffer.close)

    @property
    def name(self) -> Any:
        return self._file.name

    @property
    def mode(self) -> Any:
        return self._buffer.mode

    def close(self, *, partial: bool = False) -> None:
        """Finish the compressed stream and close the file, discarding the file on failure."""
        is_atomic = isinstance(self._file, ObjectWriter)
        if is_atomic and not partial and not self.closed and record_of(self._file).ignores_close():
            return
        if not self.closed:
            try:
                self._buffer.close()
            except BaseException:
                self._discard_file()
                raise
        if is_atomic:
            self._file.close(partial=partial)
        else:
            self._file.close()

    def _dealloc_warn(self, source: object) -> None:
        """Pass on the notice that a wrapper's finalizer is about to close the file."""
        if isinstance(self._file, ObjectWriter):
            record_of(self._file).is_next_close_implicit = True

    def discard(self) -> None:
        """Close the compressor and discard the underlying file."""
        with suppress(ValueError, OSError, BlockStoreError):  # it is closed already, or a write has failed
            self._buffer.close()
        self._discard_file()

    def _discard_file(self) -> None:
        """Discard the underlying file, or close it if its writes cannot be undone."""
        if isinstance(self._file, ObjectWriter):
            self._file.discard()
        else:  # an append to a file of a tree happens in place and cannot be undone
            self._file.close()

    def __enter__(self) -> Self:
        super().__enter__()
        self._file.__enter__()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        with ExitStack() as stack:
            stack.push(self._file)  # It completes a close that was deferred.
            if error is not None:
                self.discard()
            elif isinstance(self._file, ObjectWriter):
                self._buffer.close()
            else:
                self.close()

    def __del__(self) -> None:
        if not hasattr(self, "_buffer"):
            return
        if not isinstance(self._file, ObjectWriter):
            self.close()
        elif self._is_handle and record_of(self._file).is_pending:
            drop_unclosed(self._file)
