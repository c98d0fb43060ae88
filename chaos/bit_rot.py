"""Bit rot injection for the files of a node.

Bits are flipped only in allocated ranges, because holes are never read. Flips are spread evenly over a
fragment's header, piece log and data; journals are fragments too. They are written through the page cache, so
the daemon's next read sees them. Files that are deleted concurrently are skipped.
"""

from __future__ import annotations

import os
import random
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

REGIONS = ((0, 8_192), (8_192, 1_056_768), (1_056_768, 1 << 40))
"""The regions of a fragment file (docs/formats/disk.md)."""


@dataclass(frozen=True, slots=True)
class Flip:
    path: Path
    offset: int
    before: int  # the original byte

    def undo(self) -> None:
        with suppress(FileNotFoundError):
            _write(self.path, self.offset, self.before)


def fragment_files(disk: Path) -> list[Path]:
    """Return the fragment files sorted by name, without temporary files that are about to be renamed."""
    return sorted(path for path in (disk / "fragments").iterdir() if path.name.isdigit())


def rot_fragments(disk: Path, rng: random.Random, n_flips: int) -> list[Flip]:
    """Flip bits in fragments, preferring the newest ones because they are in active use."""
    files = sorted(fragment_files(disk), key=lambda path: -_modified(path))
    flips: list[Flip] = []
    for _ in range(n_flips if files else 0):
        path = files[min(int(rng.expovariate(0.3)), len(files) - 1)]
        flips += _flip(path, rng, *rng.choice(REGIONS))
    return flips


def rot_file(folder: Path, rng: random.Random) -> list[Flip]:
    """Flip one bit in one of a folder's files."""
    files = sorted(path for path in folder.rglob("*") if path.is_file() and path.stat().st_size)
    return _flip(rng.choice(files), rng, 0, 1 << 40) if files else []


def _modified(path: Path) -> float:
    with suppress(FileNotFoundError):
        return path.stat().st_mtime
    return 0.0


def _flip(path: Path, rng: random.Random, start: int, end: int) -> list[Flip]:
    with suppress(FileNotFoundError):
        return _flip_in_range(path, rng, start, end)
    return []


def _flip_in_range(path: Path, rng: random.Random, start: int, end: int) -> list[Flip]:
    extents = [(max(first, start), min(last, end)) for first, last in data_extents(path)]
    extents = [(first, last) for first, last in extents if first < last]
    if not extents:
        return []
    first, last = rng.choice(extents)
    return [flip_bit(path, rng.randrange(first, last), rng)]


def flip_bit(path: Path, offset: int, rng: random.Random) -> Flip:
    """Flip one bit of the byte at `offset`."""
    with path.open("rb") as file:
        file.seek(offset)
        before = file.read(1)[0]
    _write(path, offset, before ^ 1 << rng.randrange(8))
    return Flip(path, offset, before)


def data_extents(path: Path) -> list[tuple[int, int]]:
    """Return the start and end of each allocated range of the file."""
    extents: list[tuple[int, int]] = []
    descriptor = os.open(path, os.O_RDONLY)
    try:
        end = 0
        while True:
            try:
                start = os.lseek(descriptor, end, os.SEEK_DATA)
            except OSError:  # ENXIO: only a hole is left
                return extents
            end = os.lseek(descriptor, start, os.SEEK_HOLE)
            extents.append((start, end))
    finally:
        os.close(descriptor)


def _write(path: Path, offset: int, byte: int) -> None:
    descriptor = os.open(path, os.O_WRONLY)
    try:
        os.pwrite(descriptor, bytes([byte]), offset)
    finally:
        os.close(descriptor)
