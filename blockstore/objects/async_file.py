"""An async wrapper that runs the methods of a standard file object in a thread.

It is used for text and write modes, where reusing the standard library's handling of lines, encodings and
seeking justifies a thread. Binary reads need no thread (`object_reader.py`).
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from contextlib import nullcontext
from types import TracebackType
from typing import Any, Self

from blockstore.client.reads.snapshot_reader import VersionSource
from blockstore.objects.file_mode import FileMode
from blockstore.objects.object_file import ObjectReader, ObjectWriter, TextObjectWriter, read_text, record_of
from blockstore.objects.object_reader import OpenVersion
from blockstore.objects.with_block import WithBlock, raise_interruption
from blockstore.objects.write_buffer import ObjectWriteBuffer
from blockstore.public import public
from blockstore.runtime.loop.async_compat import SerialExecutor, is_under_asyncio, run_in_loop
from blockstore.runtime.loop.await_hints import NeedsAsyncWith
from blockstore.runtime.loop.lazy_trio import trio


def text_file(session: VersionSource, version: OpenVersion, mode: FileMode) -> AwaitedFile:
    """Return an async text file that reads this object version."""

    def run_fetch(work: Callable[[VersionSource], Coroutine[Any, Any, bytes]]) -> bytes:
        return run_in_loop(work, session)

    return AwaitedFile(read_text(ObjectReader(run_fetch, version), mode))


@public("blockstore.aio")
class AwaitedFile(NeedsAsyncWith):
    """An async file, as returned by `open` for text modes and write modes.

    Use it in `async with`. Written data is stored when the block exits, unless the block raises an exception.
    Use `async for` to iterate over lines.
    """

    _usage = "async with await bucket.open(...) as file:"

    def __init__(self, file: Any, draft: ObjectWriteBuffer | None = None) -> None:
        self._draft = draft
        self._file = file
        self._thread = SerialExecutor()
        self._block = WithBlock()

    async def read(self, size: int = -1) -> Any:
        """Read `size` characters or bytes, or fewer at the end of the file. By default, read to the end."""
        return await self._run(self._file.read, size)

    async def readline(self) -> Any:
        """Read one line, including its line ending."""
        return await self._run(self._file.readline)

    async def readlines(self) -> Any:
        """Read all remaining lines into a list."""
        return await self._run(self._file.readlines)

    async def write(self, data: Any) -> Any:
        """Write `data` and return the number of characters or bytes written."""
        return await self._run(self._file.write, data)

    async def writelines(self, lines: Any) -> None:
        """Write each item of `lines`, without adding line endings."""
        await self._run(self._file.writelines, lines)

    async def seek(self, offset: int, whence: int = 0) -> Any:
        """Move to `offset`, relative to `whence`, and return the new position."""
        return await self._run(self._file.seek, offset, whence)

    async def tell(self) -> Any:
        """Return the current position."""
        return await self._run(self._file.tell)

    async def truncate(self, size: int | None = None) -> Any:
        """Truncate the file to `size` bytes, or at the current position by default."""
        return await self._run(self._file.truncate, size)

    async def flush(self) -> None:
        """Flush the local buffer. This does not store the object, which happens only on close."""
        await self._run(self._file.flush)

    @property
    def closed(self) -> bool:
        """Whether the file is closed."""
        return self._block.is_close_deferred or bool(self._file.closed)

    async def aclose(self, *, partial: bool = False) -> None:
        """Close the file and store any written data as the object.

        The write is atomic, and durable when this method returns. The file is closed even if storing fails.
        While an exception from inside the file's own `async with` block is being handled, the file is only
        marked as closed. It is then stored at the end of that block, unless the block raises. Outside that
        block, a close during an exception that arose after `open` stores nothing and raises, as
        `ObjectWriter.close` does. A file that is never closed is discarded, and the program exits with
        code 120.

        Args:
            partial: Store what has been written, even during an exception.

        Raises:
            PreconditionFailed: Another client changed the object while it was open in mode `a` or `r+`.
                Nothing was written.
            Unavailable: The timeout expired. The write may or may not have happened.
        """
        if self._draft is None:
            await self._run(self._file.close)
        elif partial:
            self._block.is_close_deferred = False
            await self._store(lambda: self._file.close(partial=True))
        elif not self.closed and not self._block.try_defer_close():
            if self._draft.is_changed and (error := self._block.find_interruption()) is not None:
                await self._discard()
                raise_interruption(error, self._draft.name)
            await self._store(self._file.close)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Any:
        line = await self.readline()
        if not line:
            raise StopAsyncIteration
        return line

    async def __aenter__(self) -> Self:
        if isinstance(self._file, ObjectWriter | TextObjectWriter):
            self._block.enter()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if not isinstance(self._file, ObjectWriter | TextObjectWriter):
            await self.aclose()
            return
        self._block.leave()
        await (self._store(self._file.close) if error is None else self._discard())

    async def _store(self, close: Callable[[], None]) -> None:
        """Run `close`. If that is cancelled, the caller has its error, so the file is not also a loss."""
        record_of(self._file.buffer if isinstance(self._file, TextObjectWriter) else self._file).release()  # type: ignore[arg-type]
        try:
            await self._run(close)
        finally:
            if self._draft is not None and self._draft.parts is not None:
                await self._discard()

    async def _discard(self) -> None:
        if self._draft is not None and self._draft.parts is not None:  # Discarding needs the store.
            with nullcontext() if is_under_asyncio() else trio.CancelScope(shield=True):
                await self._run(self._file.discard)
        else:
            self._file.discard()

    async def _run(self, work: Callable[..., Any], *arguments: object) -> Any:
        """Call `work` with the arguments in the file's thread and return its result."""
        if self._block.is_close_deferred:
            raise ValueError("I/O operation on closed file.")
        return await self._thread.run(lambda: work(*arguments))
