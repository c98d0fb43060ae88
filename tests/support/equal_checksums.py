"""Different values with equal size and CRC-32C."""

from __future__ import annotations

import random

from blockstore.codec.checksum import crc32c


def checksummed(label: int, size: int = 4096) -> bytes:
    """Return bytes that depend on `label` and end in their own CRC-32C, like an ext4 superblock.

    All such values of one size have the same CRC-32C, and so do larger values that differ only in them."""
    body = random.Random(label).randbytes(size - 4)
    return body + crc32c(body).to_bytes(4, "little")
