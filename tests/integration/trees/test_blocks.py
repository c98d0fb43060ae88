"""Tree files whose small overwrites are stored as 4 KiB blocks, checked with every tree operation."""

from __future__ import annotations

import itertools
import random
import re

import pytest

import blockstore
from blockstore.codec.messages import KeyMutation, ListKeys
from blockstore.errors import Corrupt
from blockstore.models.tree import (
    FORMAT_VERSION,
    ROOT,
    TREE_KEY,
    TREE_NUMBERS,
    block_key,
    inode_key,
    is_block,
)
from blockstore.models.tree_rules import TreeTransaction
from blockstore.trees.namespace import new_root_inode
from blockstore.trees.storage import commit
from tests.support.seeds import seeds
from tests.support.waiting import LIMIT_SECONDS

KIB, MIB = 1 << 10, 1 << 20
NUMBERS = itertools.count(1)


def older_tree(store: blockstore.Store, name: str):
    """Create a tree in the format of release 199d93c, whose files never have blocks."""
    created = store.create_file_tree(name)
    change = TreeTransaction(
        mutations={TREE_KEY: KeyMutation(TREE_KEY, TREE_NUMBERS.pack(FORMAT_VERSION, 0))}
    )
    change.put(inode_key(ROOT), new_root_inode(1)._replace(has_blocks=False))
    created._run(lambda async_tree: commit(async_tree._session, change, LIMIT_SECONDS))
    return store.file_tree(name)


@pytest.fixture
def tree(store: blockstore.Store):
    return store.create_file_tree(f"blocks{next(NUMBERS)}")


def n_blocks(tree) -> int:
    page = tree._run(lambda async_tree: async_tree._session.fetch_page(ListKeys(prefix=b"d"), LIMIT_SECONDS))
    assert not page.more
    return sum(is_block(entry.key) for entry in page.entries)


def some_step(rng: random.Random, size: int) -> tuple[str, int, int]:
    operation = rng.choice(["write", "write", "write", "write", "append", "cut", "grow"])
    start = rng.choice([rng.randrange(size + 1), rng.randrange(size // 4096 + 1) * 4096, MIB - 5, size])
    length = rng.choice([1, 100, 4096, 8192, rng.randrange(1, 30_000), rng.randrange(1, 1_500_000)])
    return operation, start, length


@pytest.mark.parametrize("is_older", [False, True])
@pytest.mark.parametrize("seed", seeds(3))
def test_random_writes_match_the_model(store: blockstore.Store, seed: int, is_older: bool) -> None:
    rng = random.Random(seed)
    make = older_tree if is_older else blockstore.Store.create_file_tree
    tree = make(store, f"model{next(NUMBERS)}")
    model = bytearray(rng.randbytes(rng.choice([300_000, 2 * MIB + 700])))
    tree.write("/f", model)
    steps, file = [], tree.open("/f", "r+b", 0)
    for _ in range(60):
        operation, start, length = some_step(rng, len(model))
        steps.append((operation, start, length))
        data = rng.randbytes(length) if rng.random() < 0.9 else bytes(length)
        if operation == "write":
            file.seek(start)
            file.write(data)
            model.extend(bytes(max(start - len(model), 0)))
            model[start : start + length] = data
        elif operation == "append":
            with tree.open("/f", "ab", 0) as other:
                other.write(data[:5_000])
            model += data[:5_000]
        elif operation == "cut" and rng.random() < 0.5:
            file.truncate(min(start, len(model)))
            del model[start:]
        elif operation == "grow" and len(model) < 4 * MIB:
            file.truncate(len(model) + length)
            model.extend(bytes(length))
        start, length = rng.randrange(len(model) + 1), rng.randrange(100_000)
        is_right = tree.read("/f", start, length) == model[start : start + length]
        assert is_right, (seed, steps)
    is_right = tree.read("/f") == model
    assert is_right, (seed, steps)
    assert tree.check() == ([], 0), (seed, steps)


def write_blocks(tree, path: str) -> bytes:
    """Write a 3 MiB file with blocks in its first and last MiB, and return its content."""
    content = bytearray(random.Random(1).randbytes(3 * MIB))
    tree.write(path, content)
    with tree.open(path, "r+b", 0) as file:
        for at, n_bytes in ((5 * 4096, 4096), (100_001, 3), (2 * MIB + 7, 9_000)):
            content[at : at + n_bytes] = b"x" * n_bytes
            file.seek(at)
            file.write(b"x" * n_bytes)
    assert n_blocks(tree) == 5
    return bytes(content)


@pytest.fixture
def rewritten(tree) -> bytes:
    return write_blocks(tree, "/f")


def overwrite(tree, path: str = "/f") -> None:
    """Overwrite both existing blocks and new ranges."""
    with tree.open(path, "r+b", 0) as file:
        for at in (5 * 4096, 300_000, MIB + 5, 2 * MIB):
            file.seek(at)
            file.write(b"later" * 2_000)


def test_snapshot_clone_and_restore_preserve_blocks(tree, rewritten: bytes) -> None:
    earlier = tree.snapshot("s")
    overwrite(tree)
    assert earlier.read("/f") == rewritten != tree.read("/f")
    clone = tree.clone("s", f"clone-of-{tree.name}")
    overwrite(clone)
    assert clone.read("/f") == tree.read("/f")
    tree.restore("/f", "s", "/again")
    assert tree.read("/again") == rewritten
    overwrite(tree, "/again")
    assert tree.read("/again") == tree.read("/f")
    assert earlier.read("/f") == rewritten
    assert tree.check() == clone.check() == ([], 0)


def test_rolling_back_and_forth(tree, rewritten: bytes) -> None:
    tree.snapshot("s")
    overwrite(tree)
    changed = tree.read("/f")
    safety = tree.rollback("s").safety
    assert tree.read("/f") == rewritten
    assert tree.check() == ([], 0)
    tree.write("/f", b"short")
    tree.rollback(safety)
    assert tree.read("/f") == changed
    assert tree.check() == ([], 0)


def test_a_diff_names_a_file_of_which_one_byte_has_changed(tree, rewritten: bytes) -> None:
    tree.write("/other", rewritten)
    tree.snapshot("s")
    with tree.open("/f", "r+b", 0) as file:
        file.seek(2 * MIB)
        file.write(b"1")
    assert [(change.kind, change.path) for change in tree.diff("s")] == [("changed", "/f")]


@pytest.mark.parametrize(
    "end",
    [
        lambda tree: tree.unlink("/f"),
        lambda tree: tree.rmtree("/"),
        lambda tree: tree.write("/f", b"short"),
        lambda tree: tree.truncate("/f", 0),
        lambda tree: (tree.write("/g", b""), tree.rename("/g", "/f")),
    ],
)
def test_removing_file_content_deletes_its_blocks(tree, end) -> None:
    tree.write("/f", b"1" * 500_000)
    with tree.open("/f", "r+b", 0) as file:
        file.seek(100_000)
        file.write(b"2")
    assert n_blocks(tree) == 1
    end(tree)
    assert n_blocks(tree) == 0
    assert tree.check() == ([], 0)


def test_check_reports_missing_and_unreferenced_blocks(tree, rewritten: bytes) -> None:
    data = tree.stat("/f").st_ino
    change = TreeTransaction(mutations={block_key(data, 0, 5): KeyMutation(block_key(data, 0, 5))})
    change.mutations[block_key(data, 1, 7)] = KeyMutation(block_key(data, 1, 7), b"")
    tree._run(lambda async_tree: commit(async_tree._session, change, LIMIT_SECONDS))
    problems, _ = tree.check()
    missing, unreferenced = problems
    assert re.findall(r"\d+", missing) == [str(data), "1", "4", "1", "0"], "inode, blocks, sizes, offset"
    assert "no file refers" in unreferenced
    with pytest.raises(Corrupt, match=r"\b5 .*MiB 0"):
        tree.read("/f")
    assert tree.read("/f", MIB) == rewritten[MIB:]
    assert tree.check(repair=True, offline=True)[1] == 1
    assert len(tree.check()[0]) == 1


def test_an_older_tree_gets_blocks_once_it_is_upgraded(store: blockstore.Store) -> None:
    tree = older_tree(store, f"older{next(NUMBERS)}")
    tree.write("/f", b"1" * MIB)
    assert (tree.upgrade(), tree.upgrade()) == (True, False)
    assert tree.read("/f") == b"1" * MIB
    with tree.open("/f", "r+b", 0) as file:
        file.write(b"2")
    assert n_blocks(tree) > 0
    assert tree.read("/f") == b"2".ljust(MIB, b"1")
    assert store.file_tree(tree.name).check() == ([], 0)
