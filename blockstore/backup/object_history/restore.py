"""Restoring a bucket with all its versions, delete markers and locks from a backup's companion."""

from __future__ import annotations

import time
from collections.abc import Iterator
from functools import partial
from itertools import islice

from msgspec.structs import replace

from blockstore.backup.compare import may_be_equal
from blockstore.backup.histories import VersionFile
from blockstore.backup.listing import ListingItem
from blockstore.backup.object_history.loader import HistoryLoader
from blockstore.backup.object_history.source import stamp_in
from blockstore.backup.repository import Repository
from blockstore.backup.restore.plan import OnStep, RestoreStep
from blockstore.backup.restore.writer import apply_restore
from blockstore.backup.volume import BackupVolume
from blockstore.client.versions import fetch_version_entries, fetch_versioning, stamp_of
from blockstore.codec.files.backup_file import decode_companion_meta, encode
from blockstore.codec.messages import ANY, FIND_VERSIONS_MAX, FIRST_VISIBLE_KEY, KeyWrite
from blockstore.codec.versions import (
    COMPLIANCE,
    NO_RETENTION,
    VersioningSetting,
    decode_versioning,
    encode_stamp,
    marker_slot,
    object_key,
)
from blockstore.config import OPERATION_SECONDS
from blockstore.errors import BlockStoreError, Corrupt, NotFound, UnknownFormat

PERMANENT_ERRORS = (Corrupt, NotFound, UnknownFormat)
"""The errors of a repository that another attempt would meet again."""


class HistoryRestore:
    """The history in one backup. All listings are read first, so that their damage shows before any write."""

    def __init__(self, repository: Repository, backup: VersionFile, *, with_locks: bool) -> None:
        self._repository, self._with_locks = repository, with_locks
        self._source = f"{repository.ident} {backup.version.companion} {with_locks}"
        self.companion = companion = repository.read_version(backup.version.companion)
        if (companion.companion_of, companion.sequence, companion.taken) != (
            backup.version.name,
            backup.version.sequence,
            backup.version.taken,
        ):
            raise Corrupt(backup.version.companion, "it belongs to a different backup")
        self.setting = decode_versioning(companion.versioning_setting)
        if not with_locks:
            self.setting = VersioningSetting(
                is_suspended=self.setting.is_suspended, origin=self.setting.origin
            )
        stamps = (stamp_in(item.meta) for item in self._list_items())
        last = max((stamp.until for stamp in stamps if stamp.mode == COMPLIANCE), default=0.0)
        self.binds_until = last if self.setting.is_locked and last > time.time() else 0.0
        """The last date of the COMPLIANCE retentions that would bind the target, or 0."""

    def run(self, volume: BackupVolume, on_progress: OnStep) -> list[tuple[bytes, BlockStoreError]]:
        """Fill an empty bucket, or resume that, and return the keys of the versions whose backup is damaged.

        Raises:
            HistoryRefused: The bucket or the credential does not allow it. Nothing was changed.
        """
        loader, damaged = HistoryLoader(volume, self._source), list[tuple[bytes, BlockStoreError]]()
        was_written = loader.is_written
        if not was_written:
            until = self.companion.sequence + 1
            loader.begin(until, min(self.setting.origin, until))
            _, damaged = apply_restore(
                self._find_steps(loader, on_progress), loader, self._repository, on_progress
            )
            for _, error in damaged:
                if not isinstance(error, PERMANENT_ERRORS):  # A finished bucket accepts no further version.
                    raise error
            for key, _ in damaged:
                if is_current_object(key):
                    loader.hide(key, self.companion.taken)
        loader.finish(self.setting)
        if was_written:
            lost = Corrupt("Its backup", "an earlier attempt could not read it")
            damaged += [(key, lost) for key in self.fetch_missing(volume)]
        return damaged

    def fetch_missing(self, volume: BackupVolume) -> Iterator[bytes]:
        """Yield the keys of the backup's versions that a bucket lacks."""
        items = self._list_items()
        if volume.run(partial(fetch_versioning, timeout=OPERATION_SECONDS)) is None:
            yield from (item.key for item in items)
        while batch := [(item, stamp_in(item.meta)) for item in islice(items, FIND_VERSIONS_MAX)]:
            refs = [(object_key(item.key), stamp.id) for item, stamp in batch]
            entries = volume.run(partial(fetch_version_entries, refs=refs, timeout=OPERATION_SECONDS))
            for (item, stamp), entry in zip(batch, entries, strict=True):
                if entry is None or (stamp_of(entry).created, entry.size, entry.crc) != (
                    stamp.created,
                    item.size,
                    item.crc,
                ):
                    yield item.key

    def _list_items(self) -> Iterator[ListingItem]:
        items = self._repository.items(self.companion)
        return items if self._with_locks else map(_without_lock, items)

    def _find_steps(self, loader: HistoryLoader, on_progress: OnStep) -> Iterator[RestoreStep]:
        """Yield what no earlier attempt has written. All attempts have the same companion."""
        written = loader.list_written()
        entry = next(written, None)
        for item in self._list_items():
            while entry is not None and entry.key < item.key:
                if (
                    entry.key == marker_slot(object_key(entry.key))
                    and stamp_in(entry.meta).id == loader.until
                ):
                    loader.change([KeyWrite(entry.key, None, 0, 0, ANY)], ())  # The object is tried again.
                entry = next(written, None)
            if entry is not None and entry.key == item.key and may_be_equal(item, entry):
                on_progress(1, item.size)
            else:
                yield RestoreStep(item.key, item, False)


def is_current_object(key: bytes) -> bool:
    return key >= FIRST_VISIBLE_KEY


def _without_lock(item: ListingItem) -> ListingItem:
    stamp = stamp_in(item.meta)
    if not (stamp.mode or stamp.is_held):
        return item
    unlocked = encode_stamp(stamp._replace(mode=NO_RETENTION, until=0.0, is_held=False))
    return item._replace(meta=encode(replace(decode_companion_meta(item.meta), stamp=unlocked)))
