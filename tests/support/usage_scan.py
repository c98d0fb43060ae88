"""The definition of a volume's usage, computed from all keys and independently of the counter."""

from __future__ import annotations

from collections.abc import Mapping

from blockstore.codec.messages import HIDDEN, VERSION_KEYS
from blockstore.codec.segments import STAGED
from blockstore.models.multipart import FileUploadKeys, UploadKeys


def sum_usage(sizes: Mapping[bytes, int]) -> int:
    """Return the usage in bytes, given the size of every current key."""
    open_parts = tuple(
        kind(key.removeprefix(kind.uploads_prefix)).numbered_parts
        for key in sizes
        for kind in (UploadKeys, FileUploadKeys)
        if key.startswith(kind.uploads_prefix)
    )
    counted = (STAGED, VERSION_KEYS, *open_parts)
    return sum(size for key, size in sizes.items() if not key.startswith(HIDDEN) or key.startswith(counted))
