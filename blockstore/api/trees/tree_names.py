"""What a program knows of a tree's names and numbers, for all its threads: it may be outdated, so whoever
goes by it has the owner check it."""

from __future__ import annotations

import random
import threading
from collections import Counter
from typing import NamedTuple

from blockstore.api.trees.tree_locks import ALWAYS, HeldLock
from blockstore.client.known_places import Through
from blockstore.kinds.tree import FIRST_INO, RANGE_NUMBERS, Inode
from blockstore.recent import Latest

KNOWN_MAX = 100_000


class SeenWay(NamedTuple):
    through: Through
    changed: int
    """The last change of the tree when its names were seen to lead there."""
    is_still: bool
    """Nothing had changed since they were last looked at."""


class TreeNames:
    def __init__(self) -> None:
        self.directories: Latest[tuple[int, bytes], tuple[int, int]] = Latest(KNOWN_MAX)
        """Number of the directory that a name leads to, and the sequence of the name."""
        self.ways: Latest[int, SeenWay] = Latest(KNOWN_MAX)
        """To directories."""
        self.inodes: Latest[int, Inode] = Latest(KNOWN_MAX)
        """Inodes of directories."""
        self.open: Counter[int] = Counter()
        """How often this program has each file open."""
        self.moved: dict[int, bytes] = {}
        """Where files are that this program has open, and has renamed meanwhile."""
        self.orphans: set[int] = set()
        """Those that have lost their last name meanwhile."""
        self.may_have_blocks: bool | None = None
        """What the tree says of its files; None: nobody has asked yet."""
        self.locks: dict[bytes, HeldLock] = {}
        """Those that this program holds, by their keys: whatever it changes relies on them."""
        self._lock = threading.Lock()
        self._next = self._end = self._program = 0
        self._has_removed = False

    def owner_number(self, owner: int, rng: random.Random) -> int:
        """A number for a thread or task among those of all programs; 0 stays 0."""
        with self._lock:
            self._program = self._program or rng.getrandbits(64)
        return owner and (owner ^ self._program) % 2**64

    def guards(self) -> list[tuple[bytes, int, int, int]]:
        """Bounds of a change: each lock is there."""
        return [(key, 0, 0, ALWAYS) for key in self.locks.copy()]

    def begin(self, ino: int) -> None:
        """One has opened the file."""
        with self._lock:
            self.open[ino] += 1

    def close(self, ino: int) -> bool:
        """One has closed the file. Whether it was the last one here, and the file has no name any more: then
        its data is to be deleted."""
        with self._lock:
            self.open[ino] -= 1
            if self.open[ino] > 0:
                return False
            del self.open[ino]
            self.moved.pop(ino, None)
            if ino not in self.orphans:
                return False
            self.orphans.discard(ino)
            return True

    def is_first_removal(self) -> bool:
        """By this program, of a file with much data."""
        with self._lock:
            is_first, self._has_removed = not self._has_removed, True
            return is_first

    def note(self, directory: int, name: bytes, ino: int, sequence: int) -> None:
        with self._lock:
            self.directories.keep((directory, name), (ino, sequence))

    def note_way(self, directory: int, through: Through, changed: int) -> None:
        """At the last change of the tree these names led there."""
        with self._lock:
            former = self.ways.get(directory)
            is_still = former is not None and former.changed == changed
            self.ways.keep(directory, SeenWay(through, changed, is_still))

    def note_inode(self, inode: Inode) -> None:
        with self._lock:
            self.inodes.keep(inode.ino, inode)

    def forget(self) -> None:
        with self._lock:
            self.directories.clear()
            self.ways.clear()
            self.inodes.clear()

    def take_number(self) -> int:
        """One that no file ever had; 0: fetch more."""
        with self._lock:
            if self._next == self._end:
                return 0
            self._next += 1
            return self._next - 1

    def add_numbers(self, index: int) -> None:
        """Use the range of numbers that `claim_range` returned."""
        with self._lock:
            self._next = max(FIRST_INO, index * RANGE_NUMBERS)
            self._end = self._next + RANGE_NUMBERS
