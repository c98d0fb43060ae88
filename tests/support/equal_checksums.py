"""Different values with equal size and CRC-32C."""

from __future__ import annotations

import random

from blockstore.codec.checksum import crc32c


def with_own_crc(data: bytes) -> bytes:
    """Append the CRC-32C of `data`. All results have the same CRC-32C."""
    return data + crc32c(data).to_bytes(4, "little")


def checksummed(label: int, size: int = 4096) -> bytes:
    """Return bytes that depend on `label` and end in their own CRC-32C, like an ext4 superblock.

    All such values of one size have the same CRC-32C, and so do larger values that differ only in them."""
    return with_own_crc(random.Random(label).randbytes(size - 4))
