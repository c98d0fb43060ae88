"""`--files-from` selects the listed names and nothing else, however the list was saved."""

from __future__ import annotations

import itertools
from pathlib import Path

import pytest

import blockstore
from blockstore.errors import InvalidRequest
from tests.support.command_line import run
from tests.support.embedded_store import directory, select_store, store
from tests.support.local_files import empty_working_directory, read_files, write_files

__all__ = ["directory", "empty_working_directory", "select_store", "store"]

LISTED = {"a.txt": b"a", "docs/bü 日本.txt": b"b"}
SOURCE = {**LISTED, "unlisted.txt": b"c", "docs/unlisted.txt": b"d"}
KEPT = {"precious.txt": b"keep", "docs/precious.txt": b"keep"}
LINES = "a.txt\ndocs/bü 日本.txt\n"
CRLF = LINES.replace("\n", "\r\n")
NUMBERS = itertools.count()

SPELLINGS = {
    "utf-16": CRLF.encode("utf-16"),
    "utf-16-be": ("\ufeff" + LINES).encode("utf-16-be"),
    "utf-16-nul-separated": LINES.replace("\n", "\0").encode("utf-16"),
    "utf-32": LINES.encode("utf-32"),
    "utf-8-mark": CRLF.encode("utf-8-sig"),
    "concatenated": b"".join(line.encode("utf-8-sig") for line in CRLF.splitlines(keepends=True)),
    "cr": LINES.replace("\n", "\r").encode(),
    "backslashes": ".\\a.txt\r\n.\\docs\\bü 日本.txt\r\n".encode(),
    "padded-and-quoted": '\r\n"a.txt"  \r\n  \r\ndocs/bü 日本.txt\t\r\n\x1a'.encode(),
}


def sync(store: blockstore.Store, direction: str, content: bytes) -> tuple[int, dict[str, bytes]]:
    """Copy SOURCE over KEPT with `--delete` and the list `content`. Return the exit code and the target."""
    volume = f"v{next(NUMBERS)}"
    Path("list").write_bytes(content)
    write_files("source", SOURCE)
    write_files("target", KEPT)
    kind, flow = direction.split()
    copy, address = ("cp -r", f"{volume}:") if kind == "bucket" else ("fs cp --replace", f"{volume}:/")
    (store.create_bucket if kind == "bucket" else store.create_file_tree)(volume)
    assert run(f"{copy} {'target' if flow == 'in' else 'source'} {address}") == 0
    operands = f"source {address}" if flow == "in" else f"{address} target"
    code = run(f"{copy} --delete --yes --files-from list {operands}")
    if flow == "in":
        assert run(f"{copy} {address} result") == 0
    return code, read_files("result" if flow == "in" else "target")


DIRECTIONS = ["bucket in", "bucket out", "tree in", "tree out"]


@pytest.mark.parametrize("direction", DIRECTIONS)
@pytest.mark.parametrize("spelling", ["utf-16", "backslashes"])
def test_windows_list_copies_and_deletes_nothing_else(store, direction: str, spelling: str) -> None:
    assert sync(store, direction, SPELLINGS[spelling]) == (0, KEPT | LISTED)


@pytest.mark.parametrize("spelling", SPELLINGS)
def test_every_spelling_works_like_a_clean_list(store, spelling: str) -> None:
    assert sync(store, "bucket in", SPELLINGS[spelling]) == (0, KEPT | LISTED)


@pytest.mark.parametrize("direction", DIRECTIONS)
@pytest.mark.parametrize("content", [b"", " \r\n".encode("utf-16")])
def test_empty_list_selects_nothing(store, direction: str, content: bytes) -> None:
    assert sync(store, direction, content) == (0, KEPT)


@pytest.mark.parametrize(
    "content",
    [
        CRLF.encode("utf-16-le"),
        LINES.encode("utf-16-be"),
        "docs/日本\n.\n".encode("utf-32-le"),
        "a.txt\ndocs/bü\n".encode("cp1252"),
        "a.txt".encode("utf-16-le"),  # no mark and no line end
        LINES.encode("utf-16")[:-1],  # truncated
        b"a.txt\n" + CRLF.encode("utf-16-le") + b"b\r\n",  # appended to by different tools
        b"\xef\xbb\xbf" + CRLF.encode("utf-16-le"),
        b".\\\r\n",  # a cleaned line never selects the root
    ],
)
def test_ambiguous_list_changes_nothing(store, content: bytes) -> None:
    assert sync(store, "bucket in", content) == (64, KEPT)


def test_find_print0_may_list_the_root(store) -> None:
    assert sync(store, "bucket in", b".\0./a.txt\0") == (0, SOURCE)


def test_literal_name_wins_over_its_cleaned_form(store) -> None:
    literal = {"a\\b": b"1", "c ": b"2"}
    write_files("source", {**literal, "a/b": b"3", "c": b"4"})
    Path("list").write_bytes(b"a\\b\r\nc \r\n")
    bucket = store.create_bucket("literal")
    assert run("cp -r --files-from list source literal:") == 0
    assert [info.name for info in bucket.list()] == list(literal)


def test_list_is_not_ignored_for_a_single_file(store) -> None:
    tree = store.create_file_tree("single")
    tree.write("/a.txt", b"old")
    write_files(".", {"a.txt": b"new", "list": b""})
    assert run("fs cp --files-from list a.txt single:/") == 64
    assert run("fs cp --files-from list --replace single:/a.txt .") == 64
    assert (tree.read("/a.txt"), Path("a.txt").read_bytes()) == (b"old", b"new")


def test_blank_name_in_the_api_does_not_select_everything(store) -> None:
    tree = store.create_file_tree("api")
    tree.write("/precious.txt", b"keep")
    write_files("source", SOURCE)
    tree.copy_in("source", "/", names=["a.txt", ""], delete=True)  # as from text.split("\n")
    with pytest.raises(InvalidRequest):
        tree.copy_in("source", "/", names="a.txt", delete=True)
    assert sorted(entry.name for entry in tree.scandir("/")) == ["a.txt", "precious.txt"]
    tree.copy_out("/", "target", names=[""])
    assert read_files("target") == {}
