"""In-memory images of a store's sparse files."""

from __future__ import annotations

import os
import shutil
from pathlib import Path
from typing import NamedTuple

from tests.support.sparse_copies import read_extents


class FileImage(NamedTuple):
    size_bytes: int
    extents: tuple[tuple[int, bytes], ...]

    def write(self, path: Path) -> None:
        """Create or overwrite the file, and create its directories."""
        path.parent.mkdir(0o700, parents=True, exist_ok=True)
        fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
        try:
            for offset, data in self.extents:
                os.pwrite(fd, data, offset)
            os.ftruncate(fd, self.size_bytes)
        finally:
            os.close(fd)


StoreImage = dict[str, FileImage]
"""The regular files below a directory, by relative name."""


def read_image(root: Path) -> StoreImage:
    image = StoreImage()
    for directory, _, names in sorted(os.walk(root)):
        for path in filter(os.path.isfile, (f"{directory}/{name}" for name in sorted(names))):
            with open(path, "rb", buffering=0) as file:
                content = FileImage(os.path.getsize(path), tuple(read_extents(file.fileno())))
            image[path.removeprefix(f"{root}/")] = content
    return image


def write_files(root: Path, image: StoreImage) -> None:
    for name, file in image.items():
        file.write(root / name)


def restore(root: Path, image: StoreImage) -> None:
    """Replace everything below `root` with the image."""
    shutil.rmtree(root, ignore_errors=True)
    root.mkdir()
    write_files(root, image)
