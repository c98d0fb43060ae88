"""The checksum that a store keeps of every object. It detects damage, but never proves equal content."""

from __future__ import annotations

from functools import lru_cache
from typing import BinaryIO

from blockstore.codec.checksum import crc32c
from blockstore.ids import MiB

_PIECE_BYTES = 1 * MiB

CRC32C, CRC32 = 0x82F63B78, 0xEDB88320
"""Polynomials are reflected: the highest bit is x to the 0. It is always set, so it gives the CRC's width."""


def checksum_in_etag(etag: str) -> str:
    """CRC-32C of the object's bytes, as eight hexadecimal digits."""
    return etag.rpartition("-")[2]


def checksum_of(file: BinaryIO) -> str:
    """The same of what is left to read of a file. Blocks."""
    crc = 0
    while piece := file.read(_PIECE_BYTES):
        crc = crc32c(piece, crc)
    return f"{crc:08x}"


def joined_crc(first: int, second: int, second_bytes: int, polynomial: int = CRC32C) -> int:
    """Return the checksum of two runs of bytes, one after the other, from theirs. A checksum is a remainder,
    so appending n bytes multiplies the first by x to the 8n; zlib's `crc32_combine` does the same."""
    return _times(_shift(second_bytes, polynomial), first, polynomial) ^ second


@lru_cache(256)
def _shift(n_bytes: int, polynomial: int) -> int:
    """Return x to the 8 * `n_bytes`. Parts mostly have one length, and powers of two are used again."""
    if n_bytes <= 1:
        return 1 << polynomial.bit_length() - 1 - 8 * n_bytes
    lowest = n_bytes & -n_bytes
    part = lowest if lowest < n_bytes else n_bytes // 2
    return _times(_shift(part, polynomial), _shift(n_bytes - part, polynomial), polynomial)


def _times(a: int, b: int, polynomial: int) -> int:
    product, one = 0, 1 << polynomial.bit_length() - 1
    while a:
        if a & one:
            product ^= b
            a ^= one
        a <<= 1
        b = b >> 1 ^ polynomial if b & 1 else b >> 1
    return product
