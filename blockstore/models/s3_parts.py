"""The part sizes of an object from a multipart upload, stored as a metadata entry (docs/formats/bucket.md).

Nearly all clients send parts of one size, which take a few bytes as runs. Irregular sizes are compressed.
10,000 random sizes would need about 37 KiB in any encoding, so a list that stays too long is not stored.
"""

from __future__ import annotations

import base64
import re
import zlib
from collections.abc import Mapping, Sequence
from itertools import groupby
from typing import Final

from blockstore.models.multipart import PARTS_MAX
from blockstore.models.s3_metadata import PARTS

PARTS_ENTRY_BYTES_MAX: Final = 4_096
"""Half of an object's metadata. The rest remains for user metadata and tags."""

_RUNS_BYTES_MAX: Final = 64
_SIZE_BYTES: Final = 5
_COMPRESSED: Final = "z"
_match_run = re.compile(r"([0-9]{1,13})(?:\*([0-9]{1,5}))?").fullmatch


def part_size_entries(sizes: Sequence[int]) -> dict[str, str]:
    """Return the metadata entry for the sizes of the parts, or no entry if it would be too long."""
    runs = ((size, len(list(run))) for size, run in groupby(sizes))
    text = ",".join(f"{size}*{count}" if count > 1 else str(size) for size, count in runs)
    if len(text) > _RUNS_BYTES_MAX:
        rows = b"".join(size.to_bytes(_SIZE_BYTES) for size in sizes)
        columns = b"".join(rows[index::_SIZE_BYTES] for index in range(_SIZE_BYTES))  # High bytes repeat.
        text = min(text, _COMPRESSED + base64.b85encode(zlib.compress(columns)).decode(), key=len)
    return {PARTS: text} if len(text) <= PARTS_ENTRY_BYTES_MAX else {}


def find_part_sizes(metadata: Mapping[str, str], n_parts: int, size: int) -> list[int] | None:
    """Return the sizes of an object's parts, or None unless they are stored and agree with the object.

    Args:
        metadata: The object's metadata, which any client may have written.
        n_parts: The result of `count_parts`, which is not 0.
        size: The object's size.
    """
    if n_parts == 1:
        return [size]
    text = metadata.get(PARTS, "")
    sizes = _decompress(text[1:]) if text.startswith(_COMPRESSED) else _expand_runs(text)
    return sizes if (len(sizes), sum(sizes)) == (n_parts, size) else None


def _expand_runs(text: str) -> list[int]:
    """Return the sizes in a list of runs, or an empty list if it is malformed."""
    sizes: list[int] = []
    for run in text.split(","):
        match = _match_run(run)
        if match is None or len(sizes) + (count := int(match[2] or 1)) > PARTS_MAX:
            return []
        sizes += [int(match[1])] * count
    return sizes


def _decompress(text: str) -> list[int]:
    """Return the sizes in a compressed list, or an empty list if it is malformed."""
    stream = zlib.decompressobj()
    try:
        columns = stream.decompress(base64.b85decode(text), PARTS_MAX * _SIZE_BYTES + 1)
    except ValueError, zlib.error:
        return []
    n_parts, n_extra = divmod(len(columns), _SIZE_BYTES)
    if n_extra or not stream.eof:
        return []
    return [int.from_bytes(columns[index::n_parts]) for index in range(n_parts)]
