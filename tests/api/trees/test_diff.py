"""File tree diff, rollback and recursive removal."""

from __future__ import annotations

import random

import pytest

from blockstore.codec.messages import VolumeInfo
from tests.api.trees.test_random import content, outcome, step
from tests.support.seeds import seeds
from tests.support.waiting import LIMIT_SECONDS


def format_diff(tree, since, until=None, path="/"):
    marks = {"added": "+", "changed": "~", "removed": "-", "renamed": ">"}
    return [
        marks[change.kind] + change.path + (f" {change.was}" if change.was else "")
        for change in tree.diff(since, until, path)
    ]


def test_diff_reports_added_changed_removed_and_renamed(tree) -> None:
    tree.mkdir("/docs/old", parents=True)
    for name in ("/docs/a", "/docs/b", "/docs/old/c", "/still"):
        tree.write(name, b"1")
    tree.snapshot("monday")
    assert format_diff(tree, "monday") == []
    tree.write("/docs/a", b"2")
    tree.unlink("/docs/b")
    tree.rename("/docs/old", "/papers")
    tree.write("/papers/c", b"3")
    tree.mkdir("/new")
    tree.write("/new/d", b"4")
    tree.chmod("/docs", 0o700)
    changed = ["~/docs", "~/docs/a", "-/docs/b", "+/new", "+/new/d", ">/papers /docs/old", "~/papers/c"]
    assert format_diff(tree, "monday") == changed
    tree.snapshot("friday")
    tree.rmtree("/new")
    assert format_diff(tree, "monday", "friday") == changed
    assert format_diff(tree, "friday") == ["-/new", "-/new/d"]
    assert format_diff(tree, "monday", "friday", "/docs") == [*changed[:3], changed[5]]
    assert format_diff(tree, "friday", "monday")[:1] == ["~/docs"]
    [change] = tree.diff("monday", "friday", "/docs/a")
    assert (change.old.st_ino == change.new.st_ino, change.old.st_mtime < change.new.st_mtime) == (True, True)


def test_diff_reports_reuse_of_renamed_path(tree) -> None:
    tree.mkdir("/d")
    tree.write("/f", b"1")
    tree.snapshot("one")
    tree.rename("/d", "/e")
    tree.rename("/f", "/g")
    tree.mkdir("/d")
    tree.write("/f", b"1")
    assert format_diff(tree, "one") == ["+/d", ">/e /d", "+/f", ">/g /f"]


def test_diff_reports_all_hard_links(tree) -> None:
    tree.mkdir("/a")
    tree.write("/a/one", b"1")
    tree.snapshot("s")
    tree.link("/a/one", "/two")
    assert format_diff(tree, "s") == ["+/two"]
    tree.snapshot("t")
    with tree.open("/two", "ab") as file:
        file.write(b"2")
    assert format_diff(tree, "t") == ["~/a/one", "~/two"]


@pytest.mark.parametrize("seed", seeds(4))
def test_rollback_restores_snapshot_after_random_changes(tree, seed: int) -> None:
    """Also check that the diff covers every added or removed path."""
    rng = random.Random(seed)
    for _ in range(60):
        outcome(step(rng)[1], tree)
    tree.snapshot("then")
    snapshot_content = content(tree)
    for _ in range(60):
        outcome(step(rng)[1], tree)
    current_content = content(tree)
    names = {change.path for change in tree.diff("then")} | {change.was for change in tree.diff("then")}
    below = tuple(f"{change.path}/" for change in tree.diff("then") if change.kind == "renamed")
    gone = tuple(f"{change.was}/" for change in tree.diff("then") if change.kind == "renamed")
    for path in snapshot_content.keys() | current_content.keys():
        if (path in snapshot_content) != (path in current_content):
            assert path in names or path.startswith(below + gone), (seed, path)
    result = tree.rollback("then")
    assert content(tree) == snapshot_content, seed
    assert tree.check() == ([], 0)
    if result.safety:
        assert content(tree.at(result.safety)) == current_content, seed
        tree.rollback(result.safety)
        assert content(tree) == current_content, seed
    assert tree.rollback("then").snapshot == "then"
    assert tree.rollback("then").safety == "", "there is nothing to do"


def test_rollback_to_a_deleted_open_file_leaks_nothing(tree) -> None:
    data = b"x" * (2 << 20)
    tree.write("/open", data)
    tree.snapshot("linked")
    with tree.open("/open", "rb"):
        tree.unlink("/open")
        tree.snapshot("unlinked")
    for _ in range(2):  # First the data is gone, and then it belongs to a live file.
        tree.rollback("unlinked")
        assert tree.check(ignore_deleted=True) == ([], 0)
        assert len(tree.check()[0]) == 1
        tree.rollback("linked")
        assert (tree.check(), tree.read("/open")) == (([], 0), data)


def test_closing_unlinked_file_after_rollback_keeps_data(tree) -> None:
    tree.write("/f", b"x" * (3 << 20))
    tree.snapshot("s")
    with tree.open("/f", "rb") as file:
        tree.unlink("/f")
        tree.rollback("s")
        assert file.read(3) == b"xxx"
    assert tree.read("/f") == b"x" * (3 << 20)
    assert tree.check() == ([], 0)


def test_rmtree_removes_many_files_in_few_requests(tree) -> None:
    tree.mkdir("/a/b", parents=True)
    for folder in ("/a", "/a/b"):
        for number in range(700):
            tree.write(f"{folder}/{number}", b"")
    tree.link("/a/1", "/kept")
    tree.write("/a/large", b"1" * (3 << 20))
    n_removed, before = 0, tree.stat("/").st_size

    def count(n_names: int) -> None:
        nonlocal n_removed
        n_removed += n_names

    sequence = tree._run(lambda async_tree: async_tree._session.request(VolumeInfo(), LIMIT_SECONDS)).facts[
        "sequence"
    ]
    tree.rmtree("/a", count)
    assert (
        tree._run(lambda async_tree: async_tree._session.request(VolumeInfo(), LIMIT_SECONDS)).facts[
            "sequence"
        ]
        - sequence
        < 40
    )
    assert n_removed == 2 * 700 + 3
    assert tree.listdir("/") == ["kept"]
    assert (tree.read("/kept"), tree.stat("/").st_size) == (b"", before - 1)
    assert tree.check() == ([], 0)
    tree.rmtree("/")
    assert tree.listdir("/") == []
    tree.write("/f", b"")
    with pytest.raises(NotADirectoryError):
        tree.rmtree("/f")


def test_directory_diff_excludes_siblings_with_same_prefix(tree) -> None:
    tree.mkdir("/a")
    tree.snapshot("s")
    tree.write("/a/f", b"1")
    tree.write("/ab", b"1")
    assert format_diff(tree, "s", path="/a") == ["+/a/f"]
