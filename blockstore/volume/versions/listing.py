"""Listings and lookups of object versions. The module performs no I/O, and may raise `BlocksMissing`.

A page merges the visible and the hidden keys in one step, and resumes from a name and an ID. Neither changes
when a version moves between keys, so such a version is neither missed nor repeated.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from heapq import merge
from itertools import chain
from operator import itemgetter

from blockstore.codec.files.run_file import StoredVersion
from blockstore.codec.messages import (
    FIRST_VISIBLE_KEY,
    NEWEST_ID,
    NULL_ID,
    VERSION_KEYS,
    Entry,
    FindVersions,
    ListVersions,
    LookupManyResponse,
    VersionPage,
)
from blockstore.codec.versions import (
    is_null_slot,
    marker_slot,
    null_slot,
    object_key,
    split_version_key,
    version_prefix,
)
from blockstore.volume.lsm.versioned_map import KEYS_EXAMINED_MAX, PAGE_BYTES_MAX, VersionedMap, successor
from blockstore.volume.versions.changes import stamp_of

ENTRY_BYTES = 64
"""The encoded size of an entry without its key and metadata."""

Position = tuple[bytes, int]
"""A name and a negated ID, which sort as S3 lists versions."""
Row = tuple[Position, bytes, StoredVersion | None]
"""A key and its version. Deleted keys have rows too, so that a page can end among them."""


def list_versions(op: ListVersions, keys: VersionedMap) -> VersionPage:
    """Return one page. It may be empty although more follow."""
    entries: list[Entry] = []
    n_bytes = n_examined = 0
    first = start = max((op.name, -op.id), (op.prefix, -NEWEST_ID))
    while True:
        for position, key, version in _merge_rows(op, keys, start):
            name = position[0]
            n_examined += 1
            is_full = len(entries) == op.limit or n_bytes > PAGE_BYTES_MAX
            if position > first and (n_examined > KEYS_EXAMINED_MAX or (is_full and version is not None)):
                return VersionPage(tuple(entries), name, -position[1])
            if version is None:
                continue
            n_bytes += len(key) + len(version.meta or b"") + ENTRY_BYTES
            cut = name.find(op.delimiter, len(op.prefix)) if op.delimiter else -1
            if cut < 0:
                entries.append(_to_entry(key, version))
                first = position  # Deleted keys of this version may follow, and must not begin the next page.
                continue
            entries.append(Entry(name[: cut + len(op.delimiter)], 0, b"", 0, 0, ()))
            following = successor(entries[-1].key)
            if following is None or op.is_exact:
                return VersionPage(tuple(entries))
            start = following, -NEWEST_ID
            break
        else:
            return VersionPage(tuple(entries))


def find_versions(op: FindVersions, keys: VersionedMap) -> LookupManyResponse:
    """Return the entries of as many of the versions as fit a response, with None for missing ones."""
    entries: list[Entry | None] = []
    n_bytes = 0
    for name, version_id in op.versions:
        entries.append(entry := _find_version(keys, name, version_id, op.at))
        n_bytes += 0 if entry is None else len(entry.key) + len(entry.meta) + ENTRY_BYTES
        if n_bytes > PAGE_BYTES_MAX:
            break
    return LookupManyResponse(tuple(entries))


def _find_version(keys: VersionedMap, name: bytes, version_id: int, at: int) -> Entry | None:
    for key in (name, marker_slot(name), null_slot(name)):
        if (version := keys.find(key, at)) is not None:
            stamp = stamp_of(version)
            if version_id in (NEWEST_ID, stamp.id) or (version_id == NULL_ID and stamp.is_null):
                return _to_entry(key, version)
    if version_id not in (NEWEST_ID, NULL_ID):
        prefix = version_prefix(name, version_id)
        for key, version in keys.walk_prefix(prefix, prefix, at):
            if version is not None:
                return _to_entry(key, version)
    return None


def _merge_rows(op: ListVersions, keys: VersionedMap, start: Position) -> Iterator[Row]:
    name, at = start[0], op.at
    if not name.startswith(op.prefix) or (op.is_exact and name != op.prefix):
        return iter(())
    visible: Iterable[tuple[bytes, StoredVersion | None]]
    if op.is_exact:
        visible, prefix = [(name, keys.find(name, at))], VERSION_KEYS + name + b"\0"
    else:
        visible, prefix = (
            keys.walk_prefix(op.prefix, max(name, FIRST_VISIBLE_KEY), at),
            VERSION_KEYS + op.prefix,
        )
    slots = [(key, keys.find(key, at)) for key in (marker_slot(name), null_slot(name))]
    hidden = chain(slots, keys.walk_prefix(prefix, version_prefix(name, -start[1]), at))
    rows = merge((_to_row(*pair) for pair in visible), _sort_hidden(hidden), key=itemgetter(0))
    return (row for row in rows if row[0] >= start)


def _sort_hidden(pairs: Iterable[tuple[bytes, StoredVersion | None]]) -> Iterator[Row]:
    """Yield the rows in order. A slot precedes its name's other keys, so it waits until its ID is due."""
    waiting: list[Row] = []
    for key, version in pairs:
        row = _to_row(key, version)
        if version is not None and (is_null_slot(key) or key == marker_slot(row[0][0])):
            due = row[0][0], -NEWEST_ID
            waiting.append(row)
            waiting.sort(key=itemgetter(0))
            row = due, key, None
        while waiting and waiting[0][0] < row[0]:
            yield waiting.pop(0)
        yield row
    yield from waiting


def _to_row(key: bytes, version: StoredVersion | None) -> Row:
    if version is not None:
        return (object_key(key), -stamp_of(version).id), key, version
    numbers = split_version_key(key)
    return (object_key(key), -(NEWEST_ID if numbers is None else numbers[0])), key, None


def _to_entry(key: bytes, version: StoredVersion) -> Entry:
    return Entry(key, version.sequence, version.meta or b"", version.size, version.crc, (), -1, version.stamp)
