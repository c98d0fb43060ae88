"""Sparse copies of a store's directory. Fragment files are large and mostly unwritten."""

from __future__ import annotations

import errno
import os
import shutil
from collections.abc import Iterator
from pathlib import Path


def copy_store(source: Path, target: Path, *excluded: str) -> Path:
    """Copy the store, skipping its sockets and names that match any of the given patterns."""
    ignored = shutil.ignore_patterns("*.sock", *excluded)
    shutil.copytree(source, target, ignore=ignored, copy_function=_copy_written)
    return target


def read_extents(fd: int) -> Iterator[tuple[int, bytes]]:
    """Yield the offset and the content of each range of the file that is not a hole."""
    end = 0
    while (start := _next_data(fd, end)) is not None:
        end = os.lseek(fd, start, os.SEEK_HOLE)
        yield start, os.pread(fd, end - start, start)


def _copy_written(source: str, target: str) -> None:
    with open(source, "rb", buffering=0) as read, open(target, "wb") as written:
        for start, data in read_extents(read.fileno()):
            written.seek(start)
            written.write(data)
        written.truncate(os.fstat(read.fileno()).st_size)
    shutil.copystat(source, target)


def _next_data(file: int, at: int) -> int | None:
    try:
        return os.lseek(file, at, os.SEEK_DATA)
    except OSError as error:
        if error.errno != errno.ENXIO:
            raise
        return None
