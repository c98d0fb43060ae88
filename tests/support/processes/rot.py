"""Bit rot at a chosen place in the fragment files of a stopped node."""

from __future__ import annotations

from pathlib import Path

from blockstore.codec.files.fragment_file import DATA_START
from blockstore.ids import MiB


def find_stored(directory: Path, content: bytes) -> tuple[Path, int]:
    """Return the only fragment file under `directory` with `content` in its first 4 MiB, and the offset."""
    places = []
    for path in directory.rglob("fragments/" + "[0-9]" * 8):
        with path.open("rb") as file:
            file.seek(DATA_START)
            if (offset := file.read(4 * MiB).find(content)) >= 0:
                places.append((path, DATA_START + offset))
    [place] = places
    return place


def flip_stored_byte(directory: Path, content: bytes) -> None:
    """Damage the only occurrence of `content` in the fragments under `directory`."""
    path, offset = find_stored(directory, content)
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(bytes([content[0] ^ 1]))
