"""Batched downloads of the small files in a tree directory, hundreds per request."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol

from blockstore.errors import Corrupt
from blockstore.ids import MiB
from blockstore.trees.metadata import TreeEntry

SMALL_BYTES_MAX = MiB
BATCH_FILES_MAX = 200
BATCH_BYTES_MAX = 8 * MiB


class SmallFileSource(Protocol):
    def _read_files(self, folder: str, names: Sequence[str]) -> Sequence[tuple[TreeEntry, bytes] | None]: ...


class SmallFileBatch:
    """A batch of small files that are waiting to be downloaded.

    `write` receives each name with its current entry and content, or with None if the file must be copied
    separately.
    """

    def __init__(
        self,
        tree: SmallFileSource,
        folder: str,
        write: Callable[[str, tuple[TreeEntry, bytes] | None], None],
    ) -> None:
        self._tree, self._folder, self._write = tree, folder, write
        self._names: list[str] = []
        self._n_bytes = 0

    def add(self, name: str, size: int) -> None:
        """Queue a file for download, first downloading the batch if it is full."""
        if len(self._names) == BATCH_FILES_MAX or self._n_bytes + size > BATCH_BYTES_MAX:
            self.finish()
        self._names.append(name)
        self._n_bytes += size

    def finish(self) -> None:
        """Read the queued files together and pass each result to the write callback."""
        names, self._names, self._n_bytes = self._names, [], 0
        if not names:
            return
        results: Sequence[tuple[TreeEntry, bytes] | None]
        try:
            results = self._tree._read_files(self._folder, names)
        except Corrupt, PermissionError:  # The separate copies identify and report the file.
            results = [None] * len(names)
        for name, result in zip(names, results, strict=True):
            self._write(name, result)
