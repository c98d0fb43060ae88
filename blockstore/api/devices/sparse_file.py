"""Copies a file without reading its holes, to a block device or into a tree, where they cost nothing either;
and out of a tree without writing any.

What a device gets must have been the file's content at one moment. Here that is known only of a file that
nobody writes meanwhile, by its size and times; any other is for `steady_file.copy_steadily`, which reads all
of it."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Iterator
from typing import BinaryIO

from blockstore.client.steady_file import look_at
from blockstore.ids import MiB

PIECE_BYTES = 8 * MiB
_ZEROS = bytes(MiB)


def copy_data(
    file: BinaryIO,
    write: Callable[[int, bytes], object],
    write_zeroes: Callable[[int, int], object],
    offset: int,
    piece_bytes: int,
) -> int | None:
    """Write all of a regular file, from `offset` on, in pieces that cross no multiple of `piece_bytes`. How
    many bytes. None: it changed meanwhile or just before, or is no regular file."""
    before = look_at(file)
    if before is None or before.is_fresh():
        return None
    at = 0
    for start, end in _ranges_with_data(file.fileno(), before.size):
        write_zeroes(offset + at, start - at)
        file.seek(start)
        at = start
        while at < end:
            piece = file.read(min(piece_bytes - (offset + at) % piece_bytes, end - at))
            if not piece:
                return None
            write(offset + at, piece)
            at += len(piece)
    write_zeroes(offset + at, before.size - at)
    return before.size if look_at(file) == before else None


def _ranges_with_data(descriptor: int, size: int) -> Iterator[tuple[int, int]]:
    """All of the file where the file system does not say."""
    at = 0
    while at < size:
        position = os.lseek(descriptor, 0, os.SEEK_CUR)
        try:
            start = os.lseek(descriptor, at, os.SEEK_DATA)
            end = os.lseek(descriptor, start, os.SEEK_HOLE)
        except OSError as error:
            if error.errno == errno.ENXIO:  # only a hole is left
                return
            start, end = at, size
        finally:
            os.lseek(descriptor, position, os.SEEK_SET)  # a buffered file relies on this position
        yield min(start, size), min(end, size)
        at = end


# --- trees


def read_spans(
    file: BinaryIO, size: int, take: Callable[[int, bytes], object], advance: Callable[[int], object]
) -> int:
    """The first `size` bytes of a file, in pieces that begin at whole MiBs and have whole ones, but for the
    last. MiBs that are holes are not read. How many bytes; `advance` is told of so many more."""
    at = 0
    if not size:
        file.seek(0)
        return read_stream(file, take, advance)  # it does not say how long it is
    for start, end in _ranges_with_data(file.fileno(), size):
        start, end = max(at, start - start % MiB), min(size, end + -end % MiB)
        if start >= end:
            continue
        advance(start - at)
        file.seek(start)
        at = start
        while at < end and (piece := fill(file, min(PIECE_BYTES, end - at))):
            take(at, piece)
            at += len(piece)
            advance(len(piece))
    advance(size - at)
    return size


def read_stream(
    file: BinaryIO, take: Callable[[int, bytes], object], advance: Callable[[int], object]
) -> int:
    """What it gives until it ends, as `read_spans` does."""
    at = 0
    while piece := fill(file, PIECE_BYTES):
        take(at, piece)
        at += len(piece)
        advance(len(piece))
    return at


def fill(file: BinaryIO, n_bytes: int) -> bytes:
    """This many bytes, fewer only at the end: raw files and pipes may give less than was asked."""
    parts: list[bytes] = []
    while n_bytes and (part := file.read(n_bytes)):
        parts.append(part)
        n_bytes -= len(part)
    return parts[0] if len(parts) == 1 else b"".join(parts)


def copy_from_tree(
    read: Callable[[int, int], bytes], size: int, file: BinaryIO, advance: Callable[[int], object]
) -> None:
    """`read` gives so many bytes from there on. `file` is empty."""
    for start in range(0, size, PIECE_BYTES):
        piece = read(start, PIECE_BYTES)
        for at in range(0, len(piece), MiB):
            part = piece[at : at + MiB]
            if part != _ZEROS[: len(part)]:
                file.seek(start + at)
                file.write(part)
        advance(len(piece))
    file.truncate(size)
