"""Keeping the files of a repository locked for as long as its backups need them.

A bucket's default retention locks a file only when it is written, but later backups reuse it. Every backup
must stay restorable for that period after it was written. The newest backup of each volume, held backups and
archives must stay so for that period from now. Locks are extended by a quarter more, and their dates are
recorded, so that most runs lock only their new files. A lost record only costs requests.

All times come from the S3 server. A wrong local clock could otherwise lock files for years, or not at all.
"""

from __future__ import annotations

import hashlib
import math
import secrets
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import NamedTuple

from blockstore.backup.histories import VersionFile, group_histories
from blockstore.backup.object_history.companions import without_companions
from blockstore.backup.repository import Repository, path_of
from blockstore.codec.files.backup_file import ListingRef, LockRecord
from blockstore.errors import (
    BlockStoreError,
    Corrupt,
    InvalidRequest,
    NotFound,
    PermissionDenied,
    Unavailable,
    UnknownFormat,
)
from blockstore.runtime.object_store import ObjectStore, StoredFile
from blockstore.s3_client.connection import S3Connection
from blockstore.s3_client.listing import S3ListEntry
from blockstore.s3_client.store import BucketStore
from blockstore.s3_client.versions import (
    S3LockConfiguration,
    S3Retention,
    fetch_histories,
    fetch_lock_configuration,
    fetch_retention,
    put_retention,
)

DAY_SECONDS = 86_400
SLACK_SHARE = 0.25
N_THREADS = 8

_CLOCK_SUFFIX = ".clock"
_ALWAYS_NEEDED = ("README", "keys", "holds", "heirs", "archives")
_DAMAGE = (Corrupt, NotFound, UnknownFormat)

OnExtended = Callable[[int, int], None]
"""Called with the number of additional files, and their size in bytes."""


class LockResult(NamedTuple):
    """The protection of a repository. All fields are empty if it does not use Object Lock."""

    mode: str = ""
    until: float = 0.0  # The Unix time up to which the newest and the held backups are locked.
    n_extended: int = 0
    problem: str = ""


def extend_locks(
    repository: Repository, on_extended: OnExtended = lambda n_files, n_bytes: None
) -> LockResult:
    """Extend the locks that would end too early. A failure is reported in the result."""
    files = repository.files
    if not isinstance(files, BucketStore):
        return LockResult()
    try:
        record = _read_newest_record(repository)
        was_locked = max(record.dates.values(), default=0) > time.time()
        try:
            default = fetch_lock_configuration(files.connection)
        except PermissionDenied:
            if was_locked or files.connection.checksum:  # Only locked buckets require checksums.
                raise
            return LockResult()
        if default is not None and default.mode:
            return _LockExtension(repository, files.connection, default, record).run(on_extended)
        if was_locked:
            return LockResult(
                problem=f"{files} has lost its default retention, so new backups are not locked."
            )
    except BlockStoreError as error:
        return LockResult(problem=f"The locks of {files} could not be extended: {error}")
    return LockResult()


def list_old_lock_files(files: ObjectStore, before: float) -> list[str]:
    """Return the files in `locks/` that were written earlier than `before`, except the newest record."""
    stored = _list_lock_files(files)
    newest = _find_newest_record(stored)
    return [file.name for file in stored if file.modified < before and file is not newest]


def _list_lock_files(files: ObjectStore) -> list[StoredFile]:
    try:
        return list(files.list("locks")) if isinstance(files, BucketStore) else []
    except PermissionDenied:  # The key may be restricted to other folders.
        return []


def _find_newest_record(stored: Iterable[StoredFile]) -> StoredFile | None:
    records = (file for file in stored if not file.name.endswith(_CLOCK_SUFFIX))
    return max(records, key=lambda file: (file.modified, file.name), default=None)


def _read_newest_record(repository: Repository) -> LockRecord:
    if (newest := _find_newest_record(_list_lock_files(repository.files))) is not None:
        with suppress(*_DAMAGE):
            return repository.read_lock_record(newest.name)
    return LockRecord("", {})


class _LockExtension:
    def __init__(
        self, repository: Repository, s3: S3Connection, default: S3LockConfiguration, record: LockRecord
    ) -> None:
        self._repository, self._s3, self._mode = repository, s3, default.mode
        self._period = default.days * DAY_SECONDS
        self._path = f"locks/{time.time_ns():016x}-{secrets.token_hex(4)}"
        # Backups are listed before the files, so that the files of a concurrent run are not missed.
        self._backups = [file for file in repository.versions("", {}) if file.version.until is None]
        repository.files.create(self._path + _CLOCK_SUFFIX, [b"\n"])
        self._histories = {
            key.removeprefix(s3.root): each for key, each in fetch_histories(s3, s3.root).items()
        }
        if self._path + _CLOCK_SUFFIX not in self._histories:
            raise Unavailable(f"{s3.url} does not list the files that were just written.")
        self._now = self._written_at(self._path + _CLOCK_SUFFIX)
        dates = record.dates if record.mode == self._mode else {}
        self._dates = {digest: date for digest, date in dates.items() if date > self._now}
        self._listings: dict[ListingRef, list[str]] = {}
        self._problems: list[str] = []
        self._weaker = ""  # A file that the server keeps in GOVERNANCE mode under a COMPLIANCE default.

    def run(self, on_extended: OnExtended) -> LockResult:
        required = dict(self._list_other_files())
        contents: dict[str, tuple[ListingRef, ...]] = {}
        listings: dict[ListingRef, float] = {}
        for (path, version), date in self._list_backups():
            # A completely locked backup has a date of its own, which spares reading its listings.
            if self._dates.get(_hash(path), 0) < date:
                required[path], contents[path] = date, version.listings
                listings.update({ref: max(date, listings.get(ref, 0)) for ref in version.listings})
        for ref, date in listings.items():
            required.update({name: max(date, required.get(name, 0)) for name in self._read_files(ref)})
        due = [
            (entry, date)
            for name, date in required.items()
            for entry in self._choose_versions(name)
            if self._dates.get(_hash(entry.key, entry.version), 0) < date
        ]
        try:
            self._extend_all(due, on_extended)
            ends = {ref: self._find_end(names) for ref, names in self._listings.items()}
            for path, refs in contents.items():
                self._dates[_hash(path)] = min([self._find_end([path]), *(ends.get(ref, 0) for ref in refs)])
        finally:
            self._repository.put_lock_record(self._path, LockRecord(self._mode, self._dates))
        self._problems += [
            f"{name} was deleted or overwritten" for name in required if self._is_changed(name)
        ]
        problem = ""
        if self._problems:
            problem = (
                f"Backups in {self._s3.url} are damaged: {self._problems[0]}. Run `blockstore backup verify`."
            )
        elif self._weaker:
            problem = (
                f"Files of {self._s3.url}, such as {self._weaker}, are locked only in GOVERNANCE mode. "
                "Export the repository to a new prefix, and continue there."
            )
        return LockResult(self._mode, self._now + self._period, len(due), problem)

    def _list_backups(self) -> Iterator[tuple[VersionFile, float]]:
        """Yield the backups and companions to protect, each with the date up to which it must be locked."""
        repository, by_path = self._repository, {file.path: file for file in self._backups}
        dropped = repository.dropped_versions(*repository.latest_mark()[1:])
        backups = [file for file in without_companions(self._backups) if file.path not in dropped]
        renewed = repository.held() | {history.newest.path for history in group_histories(backups)}
        for file in backups:
            start = self._now if file.path in renewed else min(self._now, self._written_at(file.path))
            if start + self._period > self._now:
                for path in by_path.keys() & {file.path, file.version.companion}:
                    yield by_path[path], start + self._period

    def _list_other_files(self) -> Iterator[tuple[str, float]]:
        present = [name for name, versions in self._histories.items() if not versions[0].is_marker]
        sets = [name for name in present if name.startswith("sets/")]
        names = [name for name in present if name.partition("/")[0] in _ALWAYS_NEEDED]
        for name in (*names, *sorted(sets, key=self._written_at)[-1:]):
            yield name, self._now + self._period

    def _written_at(self, name: str) -> float:
        return self._histories[name][0].entry.modified if name in self._histories else 0.0

    def _read_files(self, ref: ListingRef) -> list[str]:
        """Return the names of a listing and of its packs."""
        name = path_of("listing", ref.digest)
        try:
            packs = self._repository.listing(ref).directory.packs
        except _DAMAGE:
            self._problems.append(f"{name} is unreadable")
            return [name]
        self._listings[ref] = [name, *(path_of("pack", pack.digest) for pack in packs)]
        return self._listings[ref]

    def _choose_versions(self, name: str) -> list[S3ListEntry]:
        """Return a file's newest version, and its original in case the newest is an attacker's."""
        entries: list[S3ListEntry] = []
        for version in self._histories.get(name, ()):
            if not version.is_marker:
                entries.append(version.entry)
            elif name.startswith(("keys/", "holds/")):  # Users remove these, and reuse their names.
                break
        return entries[:1] + entries[1:][-1:]

    def _is_changed(self, name: str) -> bool:
        entries = self._choose_versions(name)
        return not entries or self._histories[name][0].is_marker or entries[0].etag != entries[-1].etag

    def _find_end(self, names: Iterable[str]) -> int:
        """Return the earliest end of the files' locks, or 0 if a file is missing or was changed."""
        return min(
            0
            if self._is_changed(name)
            else min(self._dates[_hash(entry.key, entry.version)] for entry in self._choose_versions(name))
            for name in names
        )

    def _extend_all(self, due: list[tuple[S3ListEntry, float]], on_extended: OnExtended) -> None:
        pool = ThreadPoolExecutor(N_THREADS, "locks")
        try:
            for (entry, _), date in zip(due, pool.map(lambda pair: self._extend(*pair), due), strict=True):
                self._dates[_hash(entry.key, entry.version)] = date
                on_extended(1, entry.size)
        finally:
            pool.shutdown(cancel_futures=True)

    def _extend(self, entry: S3ListEntry, required: float) -> int:
        """Lock a version at least until `required`, and return the date."""
        until = math.ceil(required + SLACK_SHARE * self._period)
        try:
            put_retention(self._s3, entry, S3Retention(self._mode, until))
        except (PermissionDenied, InvalidRequest):  # The version may have a later date or another mode.
            existing = None
            with suppress(PermissionDenied, InvalidRequest):
                existing = fetch_retention(self._s3, entry)
            if existing is not None and existing.until >= required:
                until = math.floor(existing.until)
            elif existing is not None and existing.mode != self._mode:
                put_retention(self._s3, entry, S3Retention(existing.mode, until))
            else:
                raise
            if (existing.mode, self._mode) == ("GOVERNANCE", "COMPLIANCE"):
                self._weaker = entry.key
                return 0  # Every run tries it again, and reports it.
        return until


def _hash(*parts: str) -> bytes:
    return hashlib.sha256("\0".join(parts).encode()).digest()[:12]
