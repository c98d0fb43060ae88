"""The CRC in an etag. A CRC detects corruption but never proves that contents are equal."""

from __future__ import annotations


def checksum_in_etag(etag: str) -> str:
    """Return the object's CRC-32C from its etag, as eight hexadecimal digits."""
    return etag.rpartition("-")[2]
