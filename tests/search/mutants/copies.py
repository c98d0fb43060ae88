"""A pool of source tree copies, one for each concurrent check."""

from __future__ import annotations

import shutil
import tempfile
import threading
from collections.abc import Callable, Generator, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from queue import SimpleQueue

COPIED = ("blockstore", "cli", "tests", "chaos", "docs", "packaging")


@dataclass(frozen=True, slots=True)
class SourceCopy:
    folder: Path
    is_abandoned: threading.Event = field(default_factory=threading.Event)
    """Set when the run is aborted."""


class SourceCopyPool:
    def __init__(self, copies: list[SourceCopy], threads: ThreadPoolExecutor) -> None:
        self._threads = threads
        self._free = SimpleQueue[SourceCopy]()
        for copy in copies:
            self._free.put(copy)

    def map[T, R](self, work: Callable[[T, SourceCopy], R], tasks: Iterable[T]) -> Iterator[R]:
        """Return the results of `work` in task order. Each call has exclusive use of one copy."""

        def with_a_copy(task: T) -> R:
            copy = self._free.get()
            try:
                return work(task, copy)
            finally:
                self._free.put(copy)

        return self._threads.map(with_a_copy, tasks)


@contextmanager
def copies_of(root: Path, n: int) -> Generator[SourceCopyPool]:
    """Create `n` copies. Exiting stops running checks, which Ctrl-C cannot reach in their own sessions."""
    with tempfile.TemporaryDirectory(prefix="mutants-") as folder:
        copies = [SourceCopy(_copy(root, Path(folder) / str(number))) for number in range(n)]
        threads = ThreadPoolExecutor(n)
        try:
            yield SourceCopyPool(copies, threads)
        finally:
            for copy in copies:
                copy.is_abandoned.set()
            threads.shutdown(cancel_futures=True)


def _copy(root: Path, copy: Path) -> Path:
    copy.mkdir()
    for path in root.iterdir():
        if path.is_file():
            shutil.copy2(path, copy / path.name)
        elif path.name in COPIED:
            shutil.copytree(path, copy / path.name)
        elif path.name in (".git", ".venv-released"):  # some killers run earlier releases from the history
            (copy / path.name).symlink_to(path)
    return copy
