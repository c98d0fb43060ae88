"""The files that a client has open for writing, which a subscription reports when they are closed.

Every write to such a file is marked. Only the owner of a watched tree answers with `HeldWrite`, and only then
does closing the file take a request. If that is lost, the owner reports the file after five minutes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Generator, Iterable, Sequence
from contextlib import contextmanager, suppress
from itertools import batched, islice
from typing import Final

from blockstore.client.session import VolumeSession
from blockstore.client.timeouts import TimeLimit
from blockstore.codec.messages import CLOSED_FILES_MAX, CloseFiles
from blockstore.errors import BlockStoreError
from blockstore.models.tree_rules import TreeTransaction
from blockstore.runtime.machine.reentrancy import new_client_lock

MARKS_MAX: Final = 32
"""Each mark takes one of a commit's conditions. Further files are reported with every write."""


class OpenWriters:
    """All threads of a client share one instance."""

    def __init__(self) -> None:
        self.on_due: Callable[[], None] | None = None
        """Called when `send_closes` has something to send."""
        self.has_lost_writes: Callable[[int], bool] = lambda ino: False
        """Tells whether a file lacks writes. Its close is not announced until it has been rewritten."""
        self._lock = new_client_lock()
        self._n_handles: Counter[int] = Counter()
        self._held: dict[int, dict[int, int]] = {}  # By inode and writer, the sequence of the last write.

    def begin(self, ino: int) -> None:
        with self._lock:
            self._n_handles[ino] += 1

    def end(self, ino: int) -> bool:
        """Record that a handle was closed, and return True if the owner must be notified."""
        with self._lock:
            self._n_handles[ino] -= 1
            if self._n_handles[ino] > 0:
                return False
            del self._n_handles[ino]
            is_due = ino in self._held
        if is_due and self.on_due is not None:
            self.on_due()
        return is_due

    @contextmanager
    def opening(self, ino: int, *, is_writer: bool) -> Generator[None]:
        """Count a file as open while it is created or truncated, before it has a handle."""
        if is_writer:
            self.begin(ino)
        try:
            yield
        finally:
            if is_writer:
                self.end(ino)

    def mark(self, change: TreeTransaction, inos: Iterable[int]) -> TreeTransaction:
        """Mark those of the changed files that are open for writing, and return the change."""
        if self._n_handles:
            with self._lock:
                marked = islice((ino for ino in inos if ino in self._n_handles), MARKS_MAX)
                change.open_files = tuple((ino, min(self._held.get(ino, ()), default=0)) for ino in marked)
            change.on_held = self._note_held
        return change

    def _note_held(self, files: Sequence[tuple[int, int]], sequence: int) -> None:
        with self._lock:
            for ino, writer in files:
                writes = self._held.setdefault(ino, {})
                writes[writer or sequence] = max(sequence, writes.get(writer, 0))
            is_due = any(ino not in self._n_handles for ino, _ in files)  # The close was faster.
        if is_due and self.on_due is not None:
            self.on_due()

    async def send_closes(
        self, session: VolumeSession, timeout: TimeLimit, drain: Callable[[], Awaitable[None]] | None = None
    ) -> None:
        """Notify the owner of the held files that are closed. Errors are ignored, because no data is lost.

        `drain` first stores the writes that are still queued. A canceled call leaves the rest to the next.
        """
        with self._lock:
            closed = [ino for ino in self._held if ino not in self._n_handles]
            files = [(ino, *write) for ino in closed for write in self._held[ino].items()]
        if files and drain is not None:
            await drain()
        files = [file for file in files if not self.has_lost_writes(file[0])]
        for batch in batched(files, CLOSED_FILES_MAX, strict=False):
            with suppress(BlockStoreError):
                await session.request(CloseFiles(batch), timeout)
            with self._lock:
                for ino, writer, sequence in batch:
                    if (writes := self._held.get(ino, {})).get(writer) == sequence:
                        del writes[writer]
                        if not writes:
                            del self._held[ino]
