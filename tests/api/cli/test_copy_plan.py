"""The dry run and the refusals of `fs cp` agree with what the copy does."""

import os
from contextlib import suppress
from pathlib import Path

import pytest

from blockstore.errors import NotFound
from tests.support.command_line import command
from tests.support.embedded_store import directory, select_store, store
from tests.support.local_files import empty_working_directory, read_files, write_files

__all__ = ["command", "directory", "empty_working_directory", "select_store", "store"]

DIRECTIONS = pytest.mark.parametrize(("source", "target"), [("./", "t:/"), ("t:/", "./")])


@pytest.fixture
def tree(store):
    """A tree and a working directory with the same content, in which the file `x` meets a directory."""
    with suppress(NotFound):
        store.delete_file_tree("t")
    write_files(".", {"a/x": b"file", "a/y": b"new", "b/x/kept": b"kept"})
    os.symlink("missing", "dangling")
    os.symlink("b", "link")
    tree = store.create_file_tree("t")
    tree.copy_in(".", "/")
    return tree


def list_changes(output):
    return {Path(line["name"]).name: line["change"] for line in output.lines() if "change" in line}


@DIRECTIONS
@pytest.mark.parametrize("names", [["a"], ["a/x", "a/y"]])
def test_dry_run_skips_a_file_that_meets_a_directory(command, tree, source, target, names):
    arguments = "fs", "cp", "--replace", "--json", *(source + name for name in names), f"{target}b"
    planned = command(*arguments, "--dry-run", code=64)
    assert list_changes(planned) == {"y": "added"}
    assert "b/x: Is a directory" in planned.err
    assert command(*arguments, code=64).json()["names"] == planned.lines()[-1]["names"] == 1
    assert tree.read("/b/x/kept") == read_files("b")["x/kept"] == b"kept"


@DIRECTIONS
def test_dry_run_lists_a_file_whose_directory_is_deleted(command, tree, source, target):
    arguments = "fs", "cp", "--delete", "--yes", "--json", f"{source}a", f"{target}b"
    planned = command(*arguments, "--dry-run")
    assert [line["change"] for line in planned.lines()[:-1]] == ["changed", "added", "removed"]
    assert not planned.err
    assert command(*arguments).json()["names"] == 2


@DIRECTIONS
@pytest.mark.parametrize("options", [[], ["--replace"], ["--delete", "--yes"], ["--dry-run"]])
@pytest.mark.parametrize("names", [["a"], ["a", "b"]])
def test_dangling_target_is_named_as_the_cause(command, tree, source, target, options, names):
    output = command("fs", "cp", *options, *(source + name for name in names), f"{target}dangling", code=73)
    assert "symbolic link to 'missing'" in output.err
    assert "--replace" not in output.err
    assert tree.readlink("/dangling") == os.readlink("dangling") == "missing"


@DIRECTIONS
def test_dangling_source_is_named_as_the_cause(command, tree, source, target):
    assert "symbolic link to 'missing'" in command("fs", "cp", f"{source}dangling", f"{target}c", code=66).err
    output = command("fs", "cp", f"{source}dangling", f"{source}a/y", f"{target}c", code=64)
    assert "symbolic link to 'missing'" in output.err
    assert (tree.read("/c/y") if target == "t:/" else Path("c/y").read_bytes()) == b"new"


@DIRECTIONS
def test_replace_is_not_advised_if_it_was_given(command, tree, source, target):
    assert "--replace" not in command("fs", "cp", "--replace", f"{source}b", f"{target}a/y", code=73).err


@pytest.mark.parametrize("name", ["link", "dangling"])
def test_rm_refuses_a_slash_after_a_link(command, tree, name):
    assert "trailing slash" in command("fs", "rm", "-r", "--yes", "t:/a", f"t:/{name}/", code=64).err
    assert tree.listdir("/") == ["a", "b", "dangling", "link"]
    command("fs", "rm", "-r", "--yes", "t:/a/", f"t:/{name}")
    assert name not in tree.listdir("/")
    assert tree.read("/b/x/kept") == b"kept"


@pytest.mark.parametrize("path", ["b/x/..", "link/..", "link/.", "b/./"])
def test_rm_refuses_a_path_that_ends_with_dots(command, tree, path):
    command("fs", "rm", "-r", "--yes", f"t:/{path}", code=64)
    assert tree.listdir("/") == ["a", "b", "dangling", "link"]
    assert tree.read("/b/x/kept") == b"kept"


@DIRECTIONS
def test_source_that_ends_with_dots_stands_for_its_contents(command, tree, source, target):
    command("fs", "cp", "--replace", f"{source}a/y", f"{source}b/x/..", f"{target}c")
    if target == "t:/":
        tree.copy_out("/c", "c")
    assert read_files("c") == {"y": b"new", "x/kept": b"kept"}
    assert not tree.exists("/x")
    assert not Path("x").exists()
    assert "same name" in command("fs", "cp", f"{source}a/", f"{source}b/.", f"{target}d", code=64).err


@pytest.mark.parametrize("options", [[], ["--replace"]])
def test_several_files_are_not_uploaded_into_one_inode(command, tree, options):
    tree.mkdir("/c")
    for name in "xy":
        tree.link("/b/x/kept", f"/c/{name}")
    command("fs", "cp", *options, "a/x", "a/y", "t:/c")
    assert [tree.read(path) for path in ("/c/x", "/c/y", "/b/x/kept")] == [b"file", b"new", b"kept"]
    assert tree.listdir("/c") == ["x", "y"]


@pytest.mark.parametrize("options", [[], ["--replace"]])
@pytest.mark.parametrize("text", ["../b/x/kept", "../missing"])
def test_several_files_are_not_uploaded_through_links_to_one_file(command, tree, options, text):
    tree.mkdir("/c")
    for name in "xy":
        tree.symlink(text, f"/c/{name}")
    command("fs", "cp", *options, "a/x", "a/y", "t:/c")
    assert [tree.read(path) for path in ("/c/x", "/c/y", "/b/x/kept")] == [b"file", b"new", b"kept"]
    assert not tree.exists("/missing")


@DIRECTIONS
@pytest.mark.parametrize("name", ["a/y/", "new/"])
def test_target_with_a_slash_must_be_a_directory(command, tree, source, target, name):
    command("fs", "cp", "--replace", f"{source}a/x", target + name, code=66)
    assert tree.read("/a/y") == Path("a/y").read_bytes() == b"new"
    assert not tree.exists("/new")
    assert not Path("new").exists()
