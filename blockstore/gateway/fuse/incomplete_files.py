"""The marks of files that have lost acknowledged writes (invariant 14).

This module performs no I/O. A mark ends when the lost bytes have been overwritten or cut off, when the file
is removed, or at an fsync, which fails unless an earlier one has reported the loss.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import NamedTuple

MARKS_MAX = 100_000
"""The number of marks that a mount remembers. The oldest are forgotten first."""
UNKNOWN_END = 1 << 64


class LossMark(NamedTuple):
    """What is known about a file's loss.

    Attributes:
        storage_key: The key at which the inode was stored, or empty if that is unknown.
        start: The offset of the first lost byte.
        end: The offset after the last lost byte.
        is_missing: The file's creation was lost too, so its directory may lack the name.
        is_reported: An fsync has failed because of this loss.
    """

    storage_key: bytes
    start: int = 0
    end: int = UNKNOWN_END
    is_missing: bool = False
    is_reported: bool = False


class IncompleteFiles:
    def __init__(self, marks_max: int = MARKS_MAX) -> None:
        self.marks: OrderedDict[int, LossMark] = OrderedDict()
        """The marks by inode number, oldest first. Only this class changes them."""
        self.missing: dict[bytes, int] = {}
        """The inode numbers of the files whose creation was lost, by entry key."""
        self.on_change: Callable[[int, LossMark | None], None] = lambda ino, mark: None
        """Is called with an inode number and its new mark, or None if the mark has ended."""
        self._marks_max = marks_max

    def add(self, ino: int, mark: LossMark) -> None:
        """Mark a file. If it already has a mark, the new one covers both losses."""
        if (earlier := self.marks.get(ino)) is not None:
            mark = mark._replace(
                start=min(mark.start, earlier.start), end=max(mark.end, earlier.end),
                is_reported=mark.is_reported and earlier.is_reported,
            )  # fmt: skip
        if mark.is_missing:
            self.note_name_used(mark.storage_key)
        self._put(ino, mark)
        self.marks.move_to_end(ino)
        if len(self.marks) > self._marks_max:
            self.forget(next(iter(self.marks)))

    def forget(self, ino: int) -> None:
        if ino in self.marks:
            self._put(ino, None)

    def forget_storage_key(self, ino: int) -> None:
        """Stop holding a file against its directory. The file itself stays marked, wherever it is."""
        if (mark := self.marks.get(ino)) is not None:
            self._put(ino, mark._replace(storage_key=b"", is_missing=False))

    def note_name_used(self, key: bytes, *, continued_by: int | None = None) -> None:
        """Record that a new file has this entry key, and so replaces one whose creation was lost.

        If its creator would have kept existing content, `continued_by` is its inode number. It inherits the
        mark, because it lacks what the lost file began with.
        """
        if (lost := self.missing.get(key)) is not None:
            if continued_by is not None:
                self.add(continued_by, LossMark(key))
            self.forget_storage_key(lost)

    def note_reported(self, ino: int) -> None:
        if (mark := self.marks.get(ino)) is not None:
            self._put(ino, mark._replace(is_reported=True))

    def note_overwrite(self, ino: int, start: int, end: int) -> None:
        """Record a write at a chosen offset. It counts only if it covers the first lost byte."""
        mark = self.marks.get(ino)
        if mark is not None and mark.end != UNKNOWN_END and start <= mark.start < end:
            self._narrow(ino, mark._replace(start=end))

    def note_truncation(self, ino: int, size: int) -> None:
        mark = self.marks.get(ino)
        if mark is not None and (mark.end != UNKNOWN_END or not size):
            self._narrow(ino, mark._replace(end=min(mark.end, size)))

    def _narrow(self, ino: int, mark: LossMark) -> None:
        self._put(ino, mark if mark.start < mark.end else None)

    def _put(self, ino: int, mark: LossMark | None) -> None:
        if (earlier := self.marks.get(ino)) is not None and earlier.is_missing:
            del self.missing[earlier.storage_key]
        if mark is None:
            del self.marks[ino]
        else:
            self.marks[ino] = mark
            if mark.is_missing:
                self.missing[mark.storage_key] = ino
        self.on_change(ino, mark)
