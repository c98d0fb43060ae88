"""The mark by which a later import recognizes the objects that it may delete. The module performs no I/O.

The metadata entry `:import-source` is `ENDPOINT/NAMES/STATE`. These are digests of the bucket's address, of
the source and target names, and of the object as the import wrote it. Copies and renames keep the entry, but
no longer match it.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from enum import Enum
from typing import NamedTuple

from blockstore.models.bucket import ObjectInfo, crc_of_etag
from blockstore.models.s3_metadata import IMPORT, IMPORT_SOURCE


class ImportOrigin(NamedTuple):
    """Where an import reads an object, and the name that it gives it."""

    address: str
    bucket: str
    key: str
    name: str


class Leftover(Enum):
    """The state of an imported object that the source does not have. The value explains it to the user."""

    UNCHANGED = "The source no longer has it."
    CHANGED = "The source no longer has it, but it was changed after its import."
    OTHER_ENDPOINT = "The source does not have it, but it was imported from another endpoint."
    OLD_MARK = "The source does not have it, but an earlier release imported it without recording from where."


def with_source_mark(
    metadata: Mapping[str, str], origin: ImportOrigin, size: int, crc: int, modified: float
) -> dict[str, str]:
    """Return the complete metadata of an imported object with its mark."""
    parts = (*_identify(origin), _describe_state(metadata, size, crc, modified))
    return {**metadata, IMPORT_SOURCE: "/".join(parts)}


def classify_leftover(info: ObjectInfo, origin: ImportOrigin) -> Leftover | None:
    """Judge an object that the source lacks. Return None if no import of `origin` can have created it."""
    if IMPORT not in info.metadata:
        return None
    if IMPORT_SOURCE not in info.metadata:
        return Leftover.OLD_MARK
    endpoint, names = _identify(origin)
    parts = info.metadata[IMPORT_SOURCE].split("/")
    if parts[1:2] != [names]:
        return None
    if parts[0] != endpoint:
        return Leftover.OTHER_ENDPOINT
    return Leftover.CHANGED if was_changed(info) else Leftover.UNCHANGED


def was_changed(info: ObjectInfo) -> bool:
    """Return True if the object has a mark, but is no longer as its import wrote it."""
    if IMPORT_SOURCE not in info.metadata:
        return False
    state = _describe_state(info.metadata, info.size, crc_of_etag(info.etag), info.modified)
    return info.metadata[IMPORT_SOURCE].split("/")[2:] != [state]


def _identify(origin: ImportOrigin) -> tuple[str, str]:
    return _digest(origin.address), _digest(origin.bucket, origin.key, origin.name)


def _describe_state(metadata: Mapping[str, str], size: int, crc: int, modified: float) -> str:
    """Every put changes the time, even if it reuses the metadata. New tags change only the metadata."""
    entries = sorted(item for item in metadata.items() if item[0] != IMPORT_SOURCE)
    return _digest(size, crc, modified.hex(), entries)


def _digest(*fields: object) -> str:
    return hashlib.blake2s(json.dumps(fields).encode(), digest_size=12).hexdigest()
