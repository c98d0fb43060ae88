"""Node IDs and generations of exported mounts, which must not change between releases."""

from __future__ import annotations

import stat

from blockstore.gateway.fuse import protocol as p
from blockstore.gateway.fuse.cache.nodes import FIRST_VIRTUAL_ID, ROOT_ID, SnapshotRoot
from blockstore.gateway.fuse.export.node_ids import (
    TreeIdentity,
    VirtualIdentity,
    derive_generation,
    derive_virtual_id,
    stamp_generation,
)
from blockstore.gateway.fuse.protocol import FuseOp
from blockstore.models.tree import Inode

TREE = TreeIdentity("cluster", 7, 1_700_000_000.25, 0)
NODE = VirtualIdentity(100, 1 << 20, is_list=False, via=SnapshotRoot(1, b"monday"))


def test_the_hashes_are_pinned() -> None:
    assert derive_generation(TREE.digest()) == 503_502_977
    assert derive_virtual_id(TREE.digest(), NODE) == 7_417_806_376_081_650_987


def test_every_part_of_a_trees_identity_changes_the_generation() -> None:
    trees = [TREE, TREE._replace(cluster_id="other"), TREE._replace(volume=8), TREE._replace(created=1.0)]
    trees.append(TREE._replace(at=5))
    assert len({derive_generation(tree.digest()) for tree in trees}) == len(trees)


def test_every_part_of_a_nodes_identity_changes_its_id() -> None:
    nodes = [NODE, NODE._replace(at=101), NODE._replace(ino=1), NODE._replace(is_list=True)]
    nodes += [
        NODE._replace(via=via) for via in (None, SnapshotRoot(2, b"monday"), SnapshotRoot(1, b"friday"))
    ]
    numbers = {derive_virtual_id(tree, node) for node in nodes for tree in (b"one", b"two")}
    assert len(numbers) == 2 * len(nodes)
    assert all(FIRST_VIRTUAL_ID <= number < 1 << 63 for number in numbers)


def test_a_listing_has_the_generation_in_all_entries_but_the_root_and_negative_ones() -> None:
    def encode(generation: int) -> bytes:
        reply = b""
        for number, name in ((0, b"."), (5, b"eight..."), (ROOT_ID, b"root"), (6, b"nine.....")):
            reply += p.ENTRY_OUT.pack(number, generation * (number > ROOT_ID), 1, 2, 3, 4)
            reply += p.encode_attributes(Inode(number, stat.S_IFREG), number)
            reply += p.encode_dirent(name, number, stat.S_IFREG, 1)
        return reply

    assert stamp_generation(FuseOp.READDIRPLUS, encode(0), 77) == encode(77)
