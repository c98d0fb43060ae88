"""Searching the files of a store for bytes that only one test has written."""

from __future__ import annotations

import os
import uuid
from contextlib import suppress
from pathlib import Path


def new_marker() -> str:
    return f"marker{uuid.uuid4().hex[:10]}"


def fill_with(marker: str, size: int) -> bytes:
    """Return a value that shows the marker in every shard and block."""
    return (marker.encode() * (size // len(marker) + 1))[:size]


def find_marker(root: Path, marker: str) -> list[Path]:
    """Return the files below `root` that contain the marker, except for logs."""
    paths = (path for path in root.rglob("*") if path.is_file() and path.suffix != ".log")
    return [path for path in paths if _contains(path, marker.encode())]


def _contains(path: Path, marker: bytes) -> bool:
    """Skip the holes, because fragment files are large and sparse."""
    with suppress(FileNotFoundError), path.open("rb", buffering=0) as file:
        end, size = 0, os.fstat(file.fileno()).st_size
        while end < size:
            try:
                start = os.lseek(file.fileno(), end, os.SEEK_DATA)
                end = os.lseek(file.fileno(), start, os.SEEK_HOLE)
            except OSError:  # Only a hole follows.
                break
            if marker in os.pread(file.fileno(), end - start, start):
                return True
    return False
