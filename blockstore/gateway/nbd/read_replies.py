"""Replies to NBD reads, in which ranges of zeros are sent as hole chunks.

Holes are found in the bytes that were read, so they need no request to the store and always match the data.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from blockstore.gateway.nbd import protocol
from blockstore.ids import KiB

HOLE_BYTES: Final = 64 * KiB
"""Reads are examined in pieces of this size. Smaller holes would save less than their chunks cost."""

_ZEROS: Final = bytes(HOLE_BYTES)


def read_reply(
    cookie: int, offset: int, data: bytes, flags: int, is_structured: bool
) -> Sequence[bytes | memoryview]:
    """Encode the reply to a read with the command flags `flags`, without copying `data`."""
    length = len(data)
    if is_structured and length and not flags & protocol.DF:
        if length > HOLE_BYTES:
            return _split_at_holes(cookie, offset, data)
        if not data[0] and _ZEROS.startswith(data):
            return (protocol.hole_chunk(cookie, offset, length, True),)
    return protocol.read_reply_header(cookie, offset, length, is_structured), data


def _split_at_holes(cookie: int, offset: int, data: bytes) -> list[bytes | memoryview]:
    """Encode one chunk for each run of pieces that are all zeros, and one for each run between them."""
    view, length = memoryview(data), len(data)
    pieces: list[bytes | memoryview] = []
    start, is_hole = 0, data.startswith(_ZEROS)
    for at in (*range(HOLE_BYTES, length, HOLE_BYTES), length):
        is_last = at == length
        if is_last or _ZEROS.startswith(view[at : at + HOLE_BYTES]) != is_hole:
            if is_hole:
                pieces.append(protocol.hole_chunk(cookie, offset + start, at - start, is_last))
            else:
                pieces += protocol.data_header(cookie, offset + start, at - start, is_last), view[start:at]
            start, is_hole = at, not is_hole
    return pieces
