"""Deleted data that current keys still hold, and the records that remove it. This module is pure.

- The base of a span keeps the bytes that its blocks override.
- The parts of an upload that has ended refer to the bytes of its object, if a client failed to delete them.
- An expiry pass's undo log names the deleted objects, even after its snapshot is gone.

No read returns any of this, so removing it changes nothing for clients.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Container, Iterable, Mapping
from typing import Final

from blockstore.codec.files.journal_record import MergedRecord
from blockstore.codec.files.run_file import StoredVersion, decode_version
from blockstore.codec.messages import UNDO_LOG, KeyWrite
from blockstore.models import tree
from blockstore.models.tree_blocks import SpanSlice, decode_bits, overlay_blocks
from blockstore.volume.lsm.sorted_run import KeyState
from blockstore.volume.lsm.usage import UPLOADS_BY_PARTS
from blockstore.volume.lsm.versioned_map import VersionedMap
from blockstore.volume.maintenance.spans import BaseKeepers, Conditions, OverriddenSpan, collect_span

LEFTOVER_PREFIXES: Final = (UNDO_LOG, *UPLOADS_BY_PARTS)
HEAD_KEY_BYTES: Final = len(tree.span_key(0, 0))


def find_current(states: Iterable[tuple[bytes, KeyState]]) -> dict[bytes, StoredVersion]:
    """Return the current versions of those keys that exist."""
    versions = ((key, decode_version(newest)) for key, (newest, _) in states if newest is not None)
    return {key: version for key, version in versions if version.meta is not None}


def is_leftover(key: bytes, keys: VersionedMap, snapshots: Container[int]) -> bool:
    """Return True if the upload or snapshot to which a key belongs is gone. Neither can ever return.

    May raise `BlocksMissing`.
    """
    owner = key[2:].partition(b"/")[0]
    if not key.startswith(UNDO_LOG):
        return keys.find(UPLOADS_BY_PARTS[key[:2]] + owner) is None
    try:
        return int(owner, 16) not in snapshots
    except ValueError:
        return False


def build_deletions(versions: Mapping[bytes, StoredVersion]) -> tuple[KeyWrite, ...]:
    """Return the changes of a `MergedRecord` that delete exactly these versions."""
    return tuple(KeyWrite(key, None, 0, 0, version.sequence) for key, version in versions.items())


def find_device_span(keys: VersionedMap, key: bytes) -> OverriddenSpan | None:
    """Return the span with this base key, if blocks override its base. May raise `BlocksMissing`."""
    span = collect_span(_read_span(keys, key), BaseKeepers((), lambda _: False), is_short=False)
    return span if span is not None and (span.blocks or span.zeroed) else None


def _read_span(keys: VersionedMap, key: bytes) -> list[tuple[bytes, KeyState]]:
    return keys.states_from(key, sys.maxsize, key + b"\xff\xff")[0]


class FileSpan:
    """A span of a tree's file that has blocks.

    Its new base has the blocks' bytes in place of the overridden ones. The blocks, the bitmap and all sizes
    stay the same. The usage therefore does not change, and a reader that combines the old and the new keys
    gets only bytes that the file has held (invariant 26).
    """

    def __init__(self, keys: VersionedMap, head_key: bytes, key: bytes, base: StoredVersion) -> None:
        """Read the span whose base is under `key`. May raise `BlocksMissing`."""
        self.key, self.base = key, base
        blocks = find_current(_read_span(keys, head_key))
        head = blocks.pop(head_key, None)
        bits = 0 if head is None else decode_bits(head.meta or b"", "a file's span")
        self._head: Conditions = () if head is None else ((head_key, head.sequence),)
        self._blocks = {
            key: version
            for key, version in blocks.items()
            if bits >> key[-1] & 1 and key[-1] * tree.BLOCK_BYTES < base.size
        }
        self.ignored = {key: version for key, version in blocks.items() if head and not bits >> key[-1] & 1}
        """The blocks that the bitmap does not list."""

    def sources(self) -> dict[bytes, StoredVersion]:
        """Return the versions whose values `new_values` needs."""
        versions = {self.key: self.base, **self._blocks} if self._blocks else {}
        return {key: version for key, version in versions.items() if version.size}

    def new_values(self, old: Mapping[bytes, bytes]) -> dict[bytes, bytes]:
        """Return the new base by its key, or nothing if no block overrides the base."""
        if not self._blocks:
            return {}
        blocks = {key[-1]: old.get(key, b"") for key in self._blocks}
        return {self.key: overlay_blocks(SpanSlice(0, 0, self.base.size), old[self.key], blocks)}

    def accepts_values_of(self, earlier: FileSpan) -> bool:
        """Return True if the new base of an earlier state differs from this base only under its blocks."""
        return self.base.extents == earlier.base.extents and self._blocks.keys() >= earlier._blocks.keys()

    def build_record(self, stored: Mapping[bytes, StoredVersion], permit: Conditions) -> MergedRecord:
        """Return the replacement, given the locations of `new_values`."""
        base = self.base
        changes = (
            KeyWrite(key, base.meta, new.size, new.crc, base.sequence, new.extents)
            for key, new in stored.items()
        )
        conditions = (*permit, (self.key, base.sequence), *self._head)
        return MergedRecord(conditions, (*changes, *build_deletions(self.ignored)))


def find_file_span(keys: VersionedMap, head_key: bytes, key: bytes) -> FileSpan | None:
    """Return the span with this head, or None unless `key` holds its base. May raise `BlocksMissing`."""
    base = keys.find(key)
    if base is None or (key != head_key and find_first_head(base) != head_key):
        return None
    return FileSpan(keys, head_key, key, base)


def find_keepers(keys: VersionedMap, key: bytes, snapshots: Iterable[int]) -> list[int]:
    """Return the snapshots since the key first had its current value. May raise `BlocksMissing`.

    They would keep the old base. A rollback to one of them may also be in the middle of restoring the span.
    """
    versions = keys.versions(key)
    same = (
        each.sequence for each in versions if each.meta is not None and each.extents == versions[0].extents
    )
    born = min(same, default=math.inf)
    return [sequence for sequence in snapshots if sequence >= born]


def find_first_head(inode: StoredVersion) -> bytes:
    """Return the key of the head of the first span, whose base is the inode's value."""
    return tree.span_key(tree.decode_inode(inode.meta or b"", "an inode").data, 0)
