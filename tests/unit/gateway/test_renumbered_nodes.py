"""A file's node lives until the kernel has forgotten all of its IDs."""

import stat
from itertools import permutations
from types import SimpleNamespace

import pytest

from blockstore.gateway.fuse.cache.nodes import FuseNodeTable
from blockstore.models.tree import Inode, entry_key


@pytest.mark.parametrize("order", list(permutations(range(3))))
def test_forgotten_ids_are_dropped_in_any_order(order):
    access = SimpleNamespace(at=0)
    table, numbers = FuseNodeTable(access), []
    for version in range(3):
        node = table.note(access, Inode(7, stat.S_IFREG), entry_key(1, b"f"))
        if version:
            table.renumber(node)
        table.note(access, Inode(7, stat.S_IFREG), entry_key(1, b"f"))
        numbers.append(node.lookup_id)
    assert len(set(numbers)) == 3
    for position, index in enumerate(order):
        for _ in range(2):
            assert table.find_file(7) is node
            for remaining in order[position:]:
                assert table.find(numbers[remaining]) is node
                assert table.find_first_id(numbers[remaining]) == 7
                assert numbers[remaining] in table.find_kernel_ids(7)
            table.forget(numbers[index], 1)
    assert len(table) == 1
