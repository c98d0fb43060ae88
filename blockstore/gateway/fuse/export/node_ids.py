"""Node IDs and generations that mean the same file in every process that serves a tree.

A kernel file handle consists of a node ID and a generation. In the mounted tree, the node ID is the inode
number, which a tree never gives to a second file. A *virtual* node, in or below `.snapshots`, has a hash of
its identity as its ID. The generation is a hash of the tree's identity, so that the kernel refuses the
handles of any other tree.
"""

from __future__ import annotations

from hashlib import blake2b
from struct import Struct
from typing import NamedTuple

from blockstore.gateway.fuse import protocol as p
from blockstore.gateway.fuse.cache.nodes import FIRST_VIRTUAL_ID, ROOT_ID, SnapshotRoot
from blockstore.gateway.fuse.protocol import FuseOp

ENTRY_OPS = frozenset((FuseOp.LOOKUP, FuseOp.CREATE, FuseOp.MKNOD, FuseOp.MKDIR, FuseOp.SYMLINK, FuseOp.LINK))
"""The requests whose reply begins with an entry."""

_HANDLE = Struct("=QQ")  # the node ID and the generation, with which an entry begins
_ENTRY_BYTES = p.ENTRY_OUT.size + p.ATTRIBUTES.size
_VIRTUAL_NUMBERS = Struct("<QQ?Q")


class VirtualIdentity(NamedTuple):
    """Everything that distinguishes a virtual node from the others of its tree."""

    at: int  # the snapshot's sequence, or 0 for a snapshot list
    ino: int
    is_list: bool
    via: SnapshotRoot | None


class TreeIdentity(NamedTuple):
    """Everything that distinguishes the mounted tree or snapshot from another one of the same name."""

    cluster_id: str
    volume: int
    created: float
    at: int  # the sequence of a mounted snapshot, or 0

    def digest(self) -> bytes:
        text = f"{self.cluster_id} {self.volume} {self.created:.6f} {self.at}"
        return blake2b(text.encode(), digest_size=16).digest()


def derive_generation(tree_digest: bytes) -> int:
    """Return the generation of all nodes of a tree. It is never 0, which mounts without `--export` use."""
    return int.from_bytes(tree_digest[:4], "little") or 1


def derive_virtual_id(tree_digest: bytes, identity: VirtualIdentity) -> int:
    """Return a node ID that is above all inode numbers and fits in a signed 64-bit integer."""
    directory, name = identity.via or (0, b"")
    data = tree_digest + _VIRTUAL_NUMBERS.pack(identity.at, identity.ino, identity.is_list, directory) + name
    return FIRST_VIRTUAL_ID | int.from_bytes(blake2b(data, digest_size=8).digest(), "little") >> 2


def stamp_generation(op: int, reply: bytes, generation: int) -> bytes:
    """Return the reply to a READDIRPLUS or one of `ENTRY_OPS` with `generation` in each of its entries."""
    stamped, offset = bytearray(reply), 0
    while offset < len(reply):
        number, _ = _HANDLE.unpack_from(reply, offset)
        if number > ROOT_ID:  # 0 is a negative entry, and the kernel requires generation 0 for the root
            _HANDLE.pack_into(stamped, offset, number, generation)
        if op != FuseOp.READDIRPLUS:
            break
        n_name_bytes = p.NAME_OUT.unpack_from(reply, offset + _ENTRY_BYTES)[2]
        offset += _ENTRY_BYTES + p.NAME_OUT.size + n_name_bytes + -n_name_bytes % 8
    return bytes(stamped)
