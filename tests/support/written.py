"""What is written in a file: a store keeps room ready, gigabytes in all, in which there is nothing yet."""

from __future__ import annotations

import os
from pathlib import Path

from chaos.rot import data_extents

BLOCK = 4096


def written(path: Path) -> dict[int, bytes]:
    """Each block that has anything but zeros, by where it begins."""
    found = dict[int, bytes]()
    with path.open("rb") as file:
        for start, end in data_extents(path):
            for at in range(start // BLOCK * BLOCK, end, BLOCK):
                block = os.pread(file.fileno(), BLOCK, at)
                if block.strip(b"\0"):
                    found[at] = block
    return found
