"""Copies of the source, one for each check that runs at a time."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Callable, Generator, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from queue import SimpleQueue
from typing import TypeVar

T = TypeVar("T")
R = TypeVar("R")

COPIED = ("blockstore", "cli", "tests", "chaos", "docs")


class Copies:
    def __init__(self, places: list[Path], threads: ThreadPoolExecutor) -> None:
        self._threads = threads
        self._free = SimpleQueue[Path]()
        for place in places:
            self._free.put(place)

    def map(self, work: Callable[[T, Path], R], tasks: Iterable[T]) -> Iterator[R]:
        """What `work` gives for each task, in their order. Meanwhile it has a copy for itself."""

        def with_a_copy(task: T) -> R:
            copy = self._free.get()
            try:
                return work(task, copy)
            finally:
                self._free.put(copy)

        return self._threads.map(with_a_copy, tasks)


@contextmanager
def copies_of(root: Path, n: int) -> Generator[Copies]:
    """Who leaves early waits for the checks that have begun, and for no others."""
    with tempfile.TemporaryDirectory(prefix="mutants-") as folder:
        places = [_copy(root, Path(folder) / str(number)) for number in range(n)]
        threads = ThreadPoolExecutor(n)
        try:
            yield Copies(places, threads)
        finally:
            threads.shutdown(cancel_futures=True)


def _copy(root: Path, copy: Path) -> Path:
    copy.mkdir()
    for path in root.iterdir():
        if path.is_file():
            shutil.copy2(path, copy / path.name)
        elif path.name in COPIED:
            shutil.copytree(path, copy / path.name)
    return copy
