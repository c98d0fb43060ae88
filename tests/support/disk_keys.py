"""Master keys for tests, and searching a store's files."""

from __future__ import annotations

import errno
import hashlib
import os
from collections.abc import Iterator
from pathlib import Path
from random import Random

MARKER = "plainmarker"


def write_key(path: Path, key: bytes | None = None) -> Path:
    """Write a key file. By default, its name determines the key."""
    path.write_text((key or Random(path.name).randbytes(32)).hex() + "\n")
    path.chmod(0o600)
    return path


def marked_value(seed: int, size: int) -> bytes:
    return ((MARKER.encode() + Random(seed).randbytes(53)) * (size // 64 + 1))[:size]


def find_marker(*directories: Path, marker: str = MARKER) -> list[Path]:
    """Return the files that contain the marker."""
    paths = (path for directory in directories for path in directory.rglob("*") if path.is_file())
    return [path for path in paths if any(marker.encode() in extent for extent in _read_extents(path))]


def _read_extents(path: Path) -> Iterator[bytes]:
    """Yield the parts of a file between its holes, which make up most of a slot."""
    with path.open("rb") as file:
        fd, end = file.fileno(), 0
        try:
            while True:
                start = os.lseek(fd, end, os.SEEK_DATA)
                end = os.lseek(fd, start, os.SEEK_HOLE)
                yield os.pread(fd, end - start, start)
        except OSError as error:
            if error.errno != errno.ENXIO:
                raise


def read_stamps(directory: Path) -> dict[Path, object]:
    """Return a value for each file and directory that changes with it."""
    return {
        path: (
            status.st_size,
            status.st_mtime_ns,
            status.st_size < 1 << 21 and hashlib.md5(path.read_bytes()).digest(),
        )
        if path.is_file()
        else None
        for path in directory.rglob("*")
        if (status := path.lstat())
    }
