"""The usage counter: the logical bytes of a volume's current state.

Every value counts once. Segments and the intermediate joins of an upload only repeat the bytes of other keys,
and do not count. Neither does what undo keeps. An upload's parts count while the upload's key exists. The
record that completes an upload deletes that key, so the object and its parts never count together, even if
the parts are left behind.

A clone's first checkpoint and those of earlier releases hold no counter. A scan then counts the keys in
slices while records are applied. Invariant: the counter covers exactly the keys below `counted_to`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from blockstore.codec.files.run_file import StoredUsage
from blockstore.codec.messages import FIRST_VISIBLE_KEY, HIDDEN, UNDO_KEYS, VERSION_KEYS
from blockstore.codec.segments import SEGMENTS

SizeChange = tuple[bytes, int | None, int | None]
"""A key with the size of its old and its new value. None means that the key is absent."""

UPLOADS_BY_PARTS: Final = {HIDDEN + b"p": HIDDEN + b"u", HIDDEN + b"g": HIDDEN + b"f"}
"""The key prefixes of parts and of their uploads (docs/formats/bucket.md)."""
_UPLOADS: Final = tuple(UPLOADS_BY_PARTS.values())


class UsageCounter:
    """The bytes of the current state. `n_bytes` is meaningful only if `is_known`."""

    def __init__(self) -> None:
        self.n_bytes = 0
        self.n_versions = 0  # Noncurrent versions and delete markers.
        self.counted_to: bytes | None = None  # None once all keys are counted.
        self.n_scanned_objects = 0  # The visible keys below `counted_to`.
        self.is_stored = True
        """Whether a takeover would know the count without a scan."""
        self._uploads: set[bytes] = set()
        self._part_bytes: dict[bytes, int] = {}  # By the key of the upload, which may have ended.

    @property
    def is_known(self) -> bool:
        """Whether all keys are counted."""
        return self.counted_to is None

    @property
    def needs_checkpoint(self) -> bool:
        """Whether a scan has finished and no checkpoint holds its result yet."""
        return self.is_known and not self.is_stored

    @property
    def upload_bytes(self) -> int:
        """The share of `n_bytes` that the parts of unfinished uploads hold."""
        return sum(self._part_bytes.get(upload, 0) for upload in self._uploads)

    def on_change(self, key: bytes, old_size: int | None, new_size: int | None) -> None:
        """Count the change of a key, unless the scan has yet to reach it."""
        if self.counted_to is None or key < self.counted_to:
            self.count(key, old_size, new_size)

    def count(self, key: bytes, old_size: int | None, new_size: int | None) -> None:
        """Count the change of a key."""
        growth = (new_size or 0) - (old_size or 0)
        if key >= FIRST_VISIBLE_KEY:
            self.n_bytes += growth
            if self.counted_to is not None:
                self.n_scanned_objects += (new_size is not None) - (old_size is not None)
        elif key.startswith(VERSION_KEYS):
            self.n_bytes += growth
            self.n_versions += (new_size is not None) - (old_size is not None)
        elif key.startswith(_UPLOADS):
            self.n_bytes += growth
            if new_size is None and key in self._uploads:
                self._uploads.remove(key)
                self.n_bytes -= self._part_bytes.get(key, 0)
            elif new_size is not None and key not in self._uploads:
                self._uploads.add(key)
                self.n_bytes += self._part_bytes.get(key, 0)
        elif upload := _upload_of(key):
            if total := self._part_bytes.pop(upload, 0) + growth:
                self._part_bytes[upload] = total
            if upload in self._uploads:
                self.n_bytes += growth
        elif not key.startswith((SEGMENTS, UNDO_KEYS, *UPLOADS_BY_PARTS)):
            self.n_bytes += growth

    def find_growth(self, changes: Sequence[SizeChange]) -> int:
        """Return the bytes that these changes of distinct keys would add, without counting them."""
        trial = UsageCounter()
        for key, _, _ in changes:
            if key < FIRST_VISIBLE_KEY:
                upload = _upload_of(key) or key
                trial._part_bytes[upload] = self._part_bytes.get(upload, 0)
                if upload in self._uploads:
                    trial._uploads.add(upload)
        for change in changes:
            trial.count(*change)
        return trial.n_bytes

    def to_stored(self) -> StoredUsage | None:
        """Return the counter in checkpoint format, or None if it is not known."""
        if not self.is_known:
            return None
        return StoredUsage(
            self.n_bytes,
            tuple(sorted(self._uploads)),
            tuple(sorted(self._part_bytes.items())),
            self.n_versions,
        )

    def load(self, stored: StoredUsage | None) -> None:
        """Initialize a new counter from a checkpoint."""
        if stored is None:
            self.counted_to, self.is_stored = b"", False
        else:
            self.n_bytes, self.n_versions = stored.n_bytes, stored.n_versions
            self._uploads, self._part_bytes = set(stored.uploads), dict(stored.part_bytes)


def _upload_of(key: bytes) -> bytes | None:
    """Return the key of the upload if `key` is one of its numbered parts."""
    prefix = UPLOADS_BY_PARTS.get(key[:2])
    token, _, name = key[2:].partition(b"/")
    return prefix + token if prefix is not None and name.startswith(b"n") else None
