"""The files through which one server of a mount informs the next.

They survive the server's death but not the machine's, like the kernel connection that they describe.
"""

from __future__ import annotations

import errno
import logging
import mmap
import os
from collections import defaultdict
from collections.abc import Generator, Iterable
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import cast

from blockstore.codec.files.takeover_file import (
    RecordKey,
    Removal,
    TakeoverRecord,
    decode_takeover_log,
    encode_record,
    encode_takeover_log,
    kind_of,
)
from blockstore.errors import (
    BlockStoreError,
    DiskFailed,
    InvalidRequest,
    NoSpace,
    PermissionDenied,
    StoreLocked,
    Unavailable,
    in_use,
)
from blockstore.gateway.fuse.protocol import REQUEST_BYTES_MAX
from blockstore.ids import MiB
from blockstore.runtime.disk.directory_lock import DirectoryLock

log = logging.getLogger("blockstore.fuse")

LOG_NAME, REQUEST_NAME, SERVER_PID_NAME = "takeover.log", "takeover.request", "server.pid"
GARBAGE_BYTES_MAX = 4 * MiB
"""The log is rewritten when it exceeds twice its size after the last rewrite by this much."""


def unusable_state_dir(state_dir: Path, error: OSError) -> BlockStoreError:
    """Return the error for a failed access to the state directory."""
    message = f"Cannot use {state_dir} as the state directory: {error.strerror}."
    failure: BlockStoreError
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        failure = NoSpace(f"the file system of the state directory {state_dir}")
        failure.next_step = "Free some space there, or choose another state directory."
    elif error.errno in (errno.EACCES, errno.EPERM, errno.EROFS):
        failure = PermissionDenied(message)
        failure.next_step = "Make the directory writable for this user, or choose another one."
    elif error.errno in (errno.EEXIST, errno.ENOTDIR, errno.ELOOP, errno.ENAMETOOLONG):
        failure = InvalidRequest(message)
    else:
        failure = Unavailable(message)
        failure.next_step = "Check the file system that holds it, or choose another state directory."
    return failure


def state_dir_in_use(state_dir: Path) -> Exception:
    return in_use(
        f"The state directory {state_dir} belongs to a mount that is still running.",
        "Unmount that first, or give each mount its own state directory. If it is exiting, try again when "
        "it has stored its changes.",
    )


def create_state_dir(state_dir: Path) -> None:
    try:
        state_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
    except OSError as error:
        raise unusable_state_dir(state_dir, error) from error


@contextmanager
def claim_state_dir(state_dir: Path) -> Generator[None]:
    """Make this process the only server of a state directory, or raise Unavailable."""
    create_state_dir(state_dir)
    try:
        lock = DirectoryLock.take(state_dir)
    except StoreLocked as error:
        raise state_dir_in_use(state_dir) from error
    except OSError as error:
        raise unusable_state_dir(state_dir, error) from error
    with lock:
        try:
            os.close(_replace_file(state_dir / SERVER_PID_NAME, b"%d\n" % os.getpid()))
        except OSError as error:
            raise unusable_state_dir(state_dir, error) from error
        try:
            yield
        finally:
            with suppress(OSError):
                (state_dir / SERVER_PID_NAME).unlink()


def map_request_buffer(state_dir: Path) -> mmap.mmap:
    """Map the file into which requests are read, so that the kernel's copy is already their record."""
    file = os.open(state_dir / REQUEST_NAME, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        os.posix_fallocate(file, 0, REQUEST_BYTES_MAX)
        return mmap.mmap(file, REQUEST_BYTES_MAX)
    finally:
        os.close(file)


def read_records(state_dir: Path) -> list[TakeoverRecord]:
    """Return the current records of the log, or none if it does not exist."""
    try:
        return decode_takeover_log((state_dir / LOG_NAME).read_bytes())
    except FileNotFoundError:
        return []


class TakeoverLog:
    """A table of records whose every change has reached the kernel when the method returns."""

    def __init__(self, state_dir: Path, records: Iterable[TakeoverRecord]) -> None:
        """Atomically replace the log with one that holds `records`."""
        self._path = state_dir / LOG_NAME
        self._tables: dict[type[TakeoverRecord], dict[RecordKey, TakeoverRecord]] = defaultdict(dict)
        for record in records:
            self._tables[type(record)][record.key] = record
        self._file = self._rewrite()

    def find[RecordT: TakeoverRecord](self, record_type: type[RecordT], *key: int) -> RecordT | None:
        return cast("RecordT | None", self._tables[record_type].get(key))

    def find_all[RecordT: TakeoverRecord](self, record_type: type[RecordT]) -> list[RecordT]:
        """Return the records of one type, oldest first."""
        return cast("list[RecordT]", list(self._tables[record_type].values()))

    def count(self, record_type: type[TakeoverRecord]) -> int:
        return len(self._tables[record_type])

    def put(self, record: TakeoverRecord) -> None:
        table = self._tables[type(record)]
        if table.get(record.key) != record:
            table[record.key] = record
            self._append(record)

    def remove(self, record_type: type[TakeoverRecord], *key: int) -> None:
        if self._tables[record_type].pop(key, None) is not None:
            self._append(Removal(key, kind_of(record_type)))

    def delete(self) -> None:
        """Delete the log, which tells the keeper that nothing is left to clean up."""
        self._path.unlink(missing_ok=True)

    def _append(self, record: TakeoverRecord) -> None:
        """Append a record, or end the process, because nothing may be acknowledged without its record."""
        data = encode_record(record)
        try:
            _write_all(self._file, data)
            self._n_free_bytes -= len(data)
            if self._n_free_bytes < 0:
                previous, self._file = self._file, self._rewrite()
                os.close(previous)
        except OSError as error:
            log.critical("takeover_log_failed path=%r error=%r", str(self._path), error.strerror)
            os._exit(DiskFailed.exit_code)

    def _rewrite(self) -> int:
        records = [record for table in self._tables.values() for record in table.values()]
        content = encode_takeover_log(records)
        self._n_free_bytes = len(content) + GARBAGE_BYTES_MAX
        return _replace_file(self._path, content)


def _replace_file(path: Path, content: bytes) -> int:
    """Atomically replace a file, and return a descriptor that is positioned at its end."""
    temporary = path.with_name(path.name + ".new")
    file = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
    try:
        _write_all(file, content)
        temporary.replace(path)
    except OSError:
        os.close(file)
        temporary.unlink(missing_ok=True)  # it may have taken the last free space
        raise
    return file


def _write_all(file: int, data: bytes) -> None:
    while data:
        data = data[os.write(file, data) :]
