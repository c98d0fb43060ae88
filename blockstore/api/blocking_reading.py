"""The blocking read methods of buckets and snapshots.

They wrap the async methods. Iterators fetch one page at a time, and `open` returns a standard file object
(`object_file.py`).
"""

from __future__ import annotations

import io
import threading
from collections.abc import Callable, Coroutine, Iterable, Iterator
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Literal, overload

from blockstore.api.bridge import Bridge
from blockstore.api.store_methods.base import KIND
from blockstore.api.volumes.blocking_volume import documented_by
from blockstore.arguments.boundary import check_methods, checked_elsewhere
from blockstore.client.reads.index_fetch import refetch_index
from blockstore.client.reads.snapshot_index import SnapshotIndex
from blockstore.client.reads.snapshot_reader import CachedSnapshotReader, VersionSource
from blockstore.client.session import VolumeSession
from blockstore.client.timeouts import TimeLimit
from blockstore.config import OPERATION_SECONDS
from blockstore.errors import BlockStoreError
from blockstore.ids import VolumeId
from blockstore.models.bucket import CommonPrefix, ObjectInfo, info_of, missing_object
from blockstore.models.object_history import VersionId
from blockstore.objects import reading as async_reading
from blockstore.objects.file_mode import FileMode, ReadText, check_read_only, parse_mode
from blockstore.objects.reading import NO_DEFAULT, NameOrRange, PageCursor
from blockstore.runtime.machine.lazy_module import lazy_module

if TYPE_CHECKING:
    from blockstore.codec.files.run_file import StoredVersion
    from blockstore.objects import object_file
else:
    object_file = lazy_module("blockstore.objects.object_file")


@check_methods
class BlockingReadMethods:
    """The read methods that buckets and snapshots share."""

    def __init__(self, bridge: Bridge, bucket: str, volume: VolumeId, at: int) -> None:
        self._bridge = bridge
        self._bucket = bucket
        self._volume = volume
        self._at = at

    def _run_in_session[T](self, work: Callable[[VolumeSession], Coroutine[Any, Any, T]]) -> T:
        """Run `work` with the bucket's volume session and block until it returns."""
        return self._bridge.run(lambda store: work(store._session(self._bucket, KIND, self._volume)))

    def _versions(self, session: VolumeSession) -> VersionSource:
        """Return the source of object versions, which by default is the session itself."""
        return session

    def _read[T](self, work: Callable[[async_reading.ReadMethods], Coroutine[Any, Any, T]]) -> T:
        """Run `work` with the async read methods and block until it returns."""
        return self._run_in_session(
            lambda session: work(async_reading.ReadMethods(self._versions(session), self._at))
        )

    __iter__ = None  # Otherwise Python would iterate by calling `__getitem__` with 0, 1 and so on.

    def __contains__(self, name: str) -> bool:
        """Return whether the object exists, as `exists` does."""
        return self.exists(name)

    def __getitem__(self, name: str) -> bytes:
        """Read an object, as `get` does. `NotFound` is a `KeyError`."""
        return self.get(name)

    @overload
    def get(
        self,
        name: str,
        *,
        start: int = 0,
        end: int | None = None,
        version: VersionId | None = None,
        timeout: TimeLimit = OPERATION_SECONDS,
    ) -> bytes: ...
    @overload
    def get[T](
        self,
        name: str,
        *,
        start: int = 0,
        end: int | None = None,
        version: VersionId | None = None,
        default: T,
        timeout: TimeLimit = OPERATION_SECONDS,
    ) -> bytes | T: ...
    @checked_elsewhere
    @documented_by(async_reading.ReadMethods.get)
    def get(
        self,
        name: str,
        *,
        start: int = 0,
        end: int | None = None,
        version: VersionId | None = None,
        default: object = NO_DEFAULT,
        timeout: TimeLimit = OPERATION_SECONDS,
    ) -> Any:
        if (
            type(name) is str
            and end is None
            and type(start) is int
            and not start
            and version is None
            and not self._at
            and (timeout is OPERATION_SECONDS or _is_plain_timeout(timeout))
        ):
            value = self._bridge.read_direct(self._volume, name)
            if value or value == b"":
                return value
            if value is False:
                if default is NO_DEFAULT:
                    raise missing_object(self._bucket, name)
                return default
        return self._read(
            lambda objects: objects.get(
                name, start=start, end=end, version=version, default=default, timeout=timeout
            )
        )

    @overload
    def open(
        self, name: str, mode: Literal["rb", "br"] = "rb", *, timeout: TimeLimit = OPERATION_SECONDS
    ) -> object_file.ObjectReader: ...
    @overload
    def open(
        self,
        name: str,
        mode: ReadText,
        *,
        encoding: str | None = None,
        errors: str | None = None,
        newline: str | None = None,
        timeout: TimeLimit = OPERATION_SECONDS,
    ) -> io.TextIOWrapper: ...
    @documented_by(async_reading.ReadMethods.open)
    def open(
        self,
        name: str,
        mode: str = "rb",
        *,
        encoding: str | None = None,
        errors: str | None = None,
        newline: str | None = None,
        timeout: TimeLimit = OPERATION_SECONDS,
    ) -> Any:
        file_mode = parse_mode(mode, encoding, errors, newline)
        check_read_only(file_mode)
        return self._open_to_read(name, file_mode, timeout)

    def _open_to_read(
        self, name: str, mode: FileMode, timeout: TimeLimit, version: VersionId | None = None
    ) -> object_file.ObjectReader | io.TextIOWrapper:
        """Open an object for reading as a binary or text file, depending on `mode`."""
        file = object_file.ObjectReader(
            self._run_in_session, self._read(lambda objects: objects._open_version(name, timeout, version))
        )
        return object_file.read_text(file, mode) if mode.is_text else file

    @overload
    def read_many(
        self,
        wanted: Iterable[NameOrRange],
        *,
        missing_ok: Literal[False] = False,
        timeout: TimeLimit = OPERATION_SECONDS,
    ) -> list[bytes]: ...
    @overload
    def read_many(
        self, wanted: Iterable[NameOrRange], *, missing_ok: bool, timeout: TimeLimit = OPERATION_SECONDS
    ) -> list[bytes | None]: ...
    @documented_by(async_reading.ReadMethods.read_many)
    def read_many(
        self,
        wanted: Iterable[NameOrRange],
        *,
        missing_ok: bool = False,
        timeout: TimeLimit = OPERATION_SECONDS,
    ) -> Any:
        return self._read(lambda objects: objects.read_many(wanted, missing_ok=missing_ok, timeout=timeout))

    @checked_elsewhere
    @documented_by(async_reading.ReadMethods.stat)
    def stat(
        self, name: str, *, version: VersionId | None = None, timeout: TimeLimit = OPERATION_SECONDS
    ) -> ObjectInfo:
        stored = self._stat_direct(name, timeout) if version is None else None
        if stored is None:
            return self._read(lambda objects: objects.stat(name, version=version, timeout=timeout))
        if stored is False:
            raise missing_object(self._bucket, name)
        assert stored.meta is not None
        return info_of(name.encode(), stored.sequence, stored.meta, stored.size, stored.crc)

    @checked_elsewhere
    @documented_by(async_reading.ReadMethods.exists)
    def exists(self, name: str, *, timeout: TimeLimit = OPERATION_SECONDS) -> bool:
        stored = self._stat_direct(name, timeout)
        if stored is None:
            return self._read(lambda objects: objects.exists(name, timeout=timeout))
        return stored is not False

    def _stat_direct(self, name: str, timeout: TimeLimit) -> StoredVersion | Literal[False] | None:
        """Return the object's current version, False if it is missing, or None if that takes a request."""
        if (
            type(name) is str
            and not self._at
            and (timeout is OPERATION_SECONDS or _is_plain_timeout(timeout))
        ):
            return self._bridge.stat_direct(self._volume, name)
        return None

    @overload
    def list(
        self,
        prefix: str = "",
        *,
        delimiter: Literal[""] | None = None,
        timeout: TimeLimit = OPERATION_SECONDS,
    ) -> Iterator[ObjectInfo]: ...
    @overload
    def list(
        self, prefix: str = "", *, delimiter: str, timeout: TimeLimit = OPERATION_SECONDS
    ) -> Iterator[ObjectInfo | CommonPrefix]: ...
    @documented_by(async_reading.ReadMethods.list)
    def list(
        self, prefix: str = "", *, delimiter: str | None = None, timeout: TimeLimit = OPERATION_SECONDS
    ) -> Iterator[Any]:
        return self._pages(PageCursor(prefix, delimiter, self._at), timeout)

    def _pages(self, cursor: PageCursor, timeout: TimeLimit) -> Iterator[ObjectInfo | CommonPrefix]:
        """Yield the individual items of a listing, fetching one page at a time."""
        while page := self._run_in_session(lambda session: cursor.fetch(self._versions(session), timeout)):
            yield from page


def _is_plain_timeout(timeout: TimeLimit) -> bool:
    """Return True if a direct read may ignore the timeout, because it is valid and has not expired."""
    return timeout is None or (isinstance(timeout, int | float) and timeout > 0)


def new_reader(bridge: Bridge, session: VolumeSession, index: SnapshotIndex) -> CachedSnapshotReader:
    """Return a reader for the calling thread's session, which refetches a stale index in another thread."""
    volume = session.name, session.kind, session.volume

    def refetch() -> None:
        with suppress(BlockStoreError):  # The store was closed.
            bridge.run(lambda store: refetch_index(store._session(*volume), index))

    def start_refetch() -> None:
        try:
            threading.Thread(target=refetch, name="blockstore-index", daemon=True).start()
        except RuntimeError:  # The interpreter is exiting, or has too many threads.
            index.end_refetch(None)

    return CachedSnapshotReader(session, index, start_refetch)
