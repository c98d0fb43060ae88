"""Combining the CRCs of consecutive byte strings without reading their bytes."""

from __future__ import annotations

from functools import lru_cache

from blockstore.codec.checksum import crc32c

CRC32C, CRC32 = 0x82F63B78, 0xEDB88320
"""Reflected polynomials. The highest bit stands for x^0 and is always set, so it gives the CRC's width."""
_ZEROS = memoryview(bytes(16_384))


def combine_crcs(first: int, second: int, second_bytes: int, polynomial: int = CRC32C) -> int:
    """Return the CRC of the concatenation of two byte strings, given their CRCs.

    A CRC is a polynomial remainder, so appending n bytes multiplies the first CRC by x^(8n). This is the
    method of zlib's `crc32_combine`.
    """
    if second_bytes <= len(_ZEROS) and polynomial == CRC32C:  # Appending zeros multiplies faster.
        zeros = _ZEROS[:second_bytes]
        return crc32c(zeros, first) ^ crc32c(zeros) ^ second
    return _multiply(_shift(second_bytes, polynomial), first, polynomial) ^ second


@lru_cache(256)
def _shift(n_bytes: int, polynomial: int) -> int:
    """Return x^(8 * `n_bytes`). Caching helps because part lengths and powers of two recur."""
    if n_bytes <= 1:
        return 1 << polynomial.bit_length() - 1 - 8 * n_bytes
    lowest = n_bytes & -n_bytes
    part = lowest if lowest < n_bytes else n_bytes // 2
    return _multiply(_shift(part, polynomial), _shift(n_bytes - part, polynomial), polynomial)


def _multiply(a: int, b: int, polynomial: int) -> int:
    """Multiply two reflected polynomials over GF(2), modulo `polynomial`."""
    product, top_bit = 0, 1 << polynomial.bit_length() - 1
    while a:
        if a & top_bit:
            product ^= b
            a ^= top_bit
        a <<= 1
        b = b >> 1 ^ polynomial if b & 1 else b >> 1
    return product
