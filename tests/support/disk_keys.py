"""Master keys for tests, and searching a store's files."""

from __future__ import annotations

import hashlib
import subprocess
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


def find_marker(*directories: Path, marker: str = MARKER) -> list[str]:
    """Return the files that contain the marker."""
    result = subprocess.run(
        ["grep", "-rlaF", "-D", "skip", marker, *directories], capture_output=True, text=True
    )
    assert result.returncode in (0, 1), result.stderr
    return result.stdout.splitlines()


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
