"""Writers merge the spans of files early while space is tight, and split mostly discarded ones."""

import os
import random
from concurrent.futures import ThreadPoolExecutor

import pytest

import blockstore
from blockstore import aio
from blockstore.errors import NoSpace
from blockstore.ids import KiB, MiB
from blockstore.trees.content import in_place, writing
from blockstore.trees.content.writing import FileWriteCache, write_runs
from blockstore.volume.journal.owner_context import OwnerContext

BLOCK, SIZE = 4 * KiB, 2 * MiB


@pytest.fixture
def tree(tmp_path):
    with blockstore.open(tmp_path / "store") as store:
        yield store.create_file_tree("files")


@pytest.fixture
def tight(monkeypatch):
    monkeypatch.setattr(OwnerContext, "is_space_tight", lambda _: True)


def create(tree, size=SIZE):
    content = bytearray(random.Random(1).randbytes(size))
    tree.path("/f").write_bytes(bytes(content))
    return content


def overwrite(tree, content, starts, data):
    with tree.open("/f", "r+b", buffering=0) as file:
        for start in starts:
            file.seek(start)
            file.write(data)
            file.flush()
            content[start : start + len(data)] = data


def count_blocks(tree):
    return tree.facts()["live_bytes"] // BLOCK


@pytest.mark.usefixtures("tight")
def test_two_writers_lose_nothing_while_merging_early(tree):
    content = create(tree)
    with ThreadPoolExecutor() as pool:
        lanes = [range(lane * BLOCK, SIZE, 5 * BLOCK) for lane in (1, 2)]
        list(pool.map(lambda starts: overwrite(tree, content, starts, b"x" * BLOCK), lanes))
    assert tree.path("/f").read_bytes() == content
    assert count_blocks(tree) <= 2 * (256 + 55)


@pytest.mark.parametrize("has_snapshot", [False, True])
def test_no_early_merge_with_room_or_under_a_snapshot(tree, request, has_snapshot):
    content = create(tree)
    if has_snapshot:
        request.getfixturevalue("tight")
        tree.snapshot("before")
    overwrite(tree, content, range(MiB, MiB + 100 * BLOCK, 10 * BLOCK), b"x" * 10 * BLOCK)
    assert tree.facts()["keys"] > 100


@pytest.mark.usefixtures("tight")
def test_early_merge_does_not_fill_holes(tree):
    with tree.open("/f", "wb") as file:
        file.truncate(SIZE)
    content = bytearray(SIZE)
    overwrite(tree, content, range(MiB, MiB + 200 * BLOCK, 20 * BLOCK), b"x" * 10 * BLOCK)
    assert tree.path("/f").read_bytes() == content
    assert count_blocks(tree) == 100


@pytest.mark.parametrize("size", [SIZE, SIZE - 1000])
@pytest.mark.parametrize("shift", [0, 100])
def test_partial_discards_free_space(tree, size, shift):
    content = create(tree, size)
    overwrite(tree, content, (0, MiB - 2 * BLOCK, MiB + 30 * BLOCK), b"x" * 5000)
    starts = [span * MiB + part * 60 * BLOCK + BLOCK + shift for span in (0, 1) for part in range(4)]
    overwrite(tree, content, starts, bytes(60 * BLOCK))
    assert tree.path("/f").read_bytes() == content
    assert count_blocks(tree) <= 2 * 20
    assert not tree.check()[0]


@pytest.mark.usefixtures("tight")
def test_small_write_across_two_spans_stays_atomic_when_it_merges(tree, monkeypatch):
    content, commit, commits = create(tree), writing.commit, []
    with monkeypatch.context() as roomy:
        roomy.setattr(in_place, "find_merged_layout", lambda *_: None)
        overwrite(tree, content, (MiB, MiB + 50 * BLOCK), b"x" * 50 * BLOCK)
    monkeypatch.setattr(writing, "commit", lambda *args: commits.append(args) or commit(*args))
    overwrite(tree, content, [MiB - BLOCK], b"y" * 2 * BLOCK)
    assert (len(commits), count_blocks(tree)) == (1, 2 * 256 + 1)
    assert tree.path("/f").read_bytes() == content


def test_discard_succeeds_without_space_for_a_split(tree, monkeypatch):
    content, commit = create(tree), writing.commit

    async def commit_on_full_store(session, change, timeout):
        if any(change.values.values()):
            raise NoSpace("the disk")
        return await commit(session, change, timeout)

    monkeypatch.setattr(writing, "commit", commit_on_full_store)
    overwrite(tree, content, [MiB], bytes(200 * BLOCK))
    assert tree.path("/f").read_bytes() == content


async def test_rewrite_keeps_what_another_client_appends_between_its_lookups(tmp_path):
    async with aio.open(tmp_path / "store") as store:
        tree, size = await store.create_file_tree("files"), MiB + 100 * BLOCK
        for _ in range(2):  # The second content gets a data number other than the inode's.
            await tree.write("/f", b"a" * size)
        handle = await tree.open_file("/f", os.O_RDWR)
        await handle.write(MiB, memoryview(b"b"))
        session, file, cache = handle._session, await handle._locate(60), FileWriteCache()
        look_up, cache.is_alone = session.look_up_many, False

        async def look_up_and_append(*args, **keywords):
            session.look_up_many = look_up
            results = await look_up(*args, **keywords)
            await handle.write(size, memoryview(b"appended"))
            return results

        session.look_up_many = look_up_and_append
        assert await write_runs(session, file, [(MiB, b"c" * 60 * BLOCK)], 0, 60, cache)
        assert await handle.read(size, 100) == b"appended"
