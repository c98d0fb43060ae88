"""The paths of the directories and hard-linked files that a subscription's prefix covers. It performs no I/O.

The directories on the way to the prefix are included, because moving one replaces everything. A rollback
restores key by key, so a directory can briefly have several paths or contain itself.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from typing import Final, NamedTuple

from blockstore.errors import InvalidRequest
from blockstore.models.tree import ROOT, Inode, split_path

type PathParts = tuple[bytes, ...]

_HIDDEN: Final = re.compile(rb"\.(restoring|copying)-[0-9a-f]{16}")


class PathNode:
    __slots__ = ("children", "ino", "is_directory", "parts")

    def __init__(self, ino: int, parts: PathParts, *, is_directory: bool) -> None:
        self.ino, self.parts, self.is_directory = ino, parts, is_directory
        self.children: dict[bytes, PathNode] = {}

    def walk(self) -> Iterator[PathNode]:
        """Yield this node and all below it."""
        pending = [self]
        while pending:
            yield (node := pending.pop())
            pending += node.children.values()


class PathSlot(NamedTuple):
    """A name in a covered directory, which need not exist."""

    parent: PathNode
    name: bytes

    @property
    def parts(self) -> PathParts:
        return *self.parent.parts, self.name


class WatchedPaths:
    def __init__(self, prefix: bytes) -> None:
        self.prefix: PathParts = tuple(filter(None, prefix.split(b"/")))
        self.root = PathNode(ROOT, (), is_directory=True)
        self._by_ino = {ROOT: [self.root]}
        self._has_cycle = False

    def is_reported(self, parts: PathParts) -> bool:
        """Return True unless a covered path only leads to the prefix."""
        return len(parts) >= len(self.prefix)

    def covers(self, parent: PathNode, name: bytes) -> bool:
        depth = len(parent.parts)
        return name == self.prefix[depth] if depth < len(self.prefix) else not _HIDDEN.fullmatch(name)

    def find_slots(self, key: bytes) -> list[PathSlot]:
        """Return the covered paths of a directory entry's key."""
        parents, name = self._by_ino.get(int.from_bytes(key[1:9], "big"), ()), key[9:]
        return [PathSlot(parent, name) for parent in parents if self.covers(parent, name)]

    def find_paths(self, key: bytes) -> list[PathParts]:
        """Return the covered paths of the inode that is stored at `key`."""
        if key.startswith(b"e"):
            return [slot.parts for slot in self.find_slots(key)]
        return [node.parts for node in self._by_ino.get(int.from_bytes(key[1:], "big"), ())]

    def attach(self, slot: PathSlot, inode: Inode, *, is_reference: bool) -> PathNode | None:
        """Record a new name. Return its node if it is a directory, whose entries the caller must attach."""
        parts = slot.parts
        if not is_reference and len(parts) != len(self.prefix):
            return None
        if any(parts[: len(other.parts)] == other.parts for other in self._by_ino.get(inode.ino, ())):
            self._has_cycle = True
            return None
        node = slot.parent.children[slot.name] = PathNode(inode.ino, parts, is_directory=inode.is_directory)
        self._by_ino.setdefault(inode.ino, []).append(node)
        return node if node.is_directory else None

    def detach(self, slot: PathSlot) -> PathNode | None:
        """Forget a name and everything below it. Return the prefix's node if that was below it."""
        top, prefix_node = slot.parent.children.pop(slot.name, None), None
        for node in top.walk() if top else ():
            self._by_ino[node.ino].remove(node)
            if not self._by_ino[node.ino]:
                del self._by_ino[node.ino]
            if node is not top and node.parts == self.prefix:
                prefix_node = node
        return prefix_node

    def can_move(self, source: PathSlot, target: PathSlot) -> bool:
        """Return True if a rename stays below the prefix and needs no listing."""
        old, new = source.parts, target.parts
        depth = min(len(old), len(new))
        return depth > len(self.prefix) and old[:depth] != new[:depth] and not self._has_cycle

    def move(self, source: PathSlot, target: PathSlot) -> None:
        self.detach(target)
        if (top := source.parent.children.pop(source.name, None)) is not None:
            target.parent.children[target.name], depth, parts = top, len(top.parts), target.parts
            for node in top.walk():
                node.parts = parts + node.parts[depth:]


def encode_directory(path: str) -> bytes:
    """Return the canonical form of a tree's prefix."""
    try:
        parts = split_path(path)
    except (OSError, ValueError) as error:
        raise InvalidRequest(f"Cannot watch {path[:200]!r}: {error}.") from None
    if b".." in parts:
        raise InvalidRequest(f"Cannot watch {path!r}. Pass the directory's path without '..'.")
    return b"/" + b"/".join(parts)


def format_path(parts: PathParts) -> str:
    return os.fsdecode(b"/" + b"/".join(parts))
