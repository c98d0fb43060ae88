"""The comparison, filter, deletion and exit-code rules of `cp -r` and `fs cp`, and where they differ."""

from __future__ import annotations

import os
import secrets
from pathlib import Path

import pytest

import blockstore
from tests.support.command_line import run
from tests.support.embedded_store import directory, select_store, store
from tests.support.local_files import empty_working_directory, read_files, write_files

__all__ = ["directory", "empty_working_directory", "select_store", "store"]

SECOND_NS = 10**9
MTIME_NS = 1_700_000_000 * SECOND_NS + 500


class Remote:
    """A new bucket or file tree, with the command that copies directories to and from it."""

    def __init__(self, store: blockstore.Store, kind: str) -> None:
        name = f"v{secrets.token_hex(4)}"
        self.is_tree = kind == "tree"
        (store.create_file_tree if self.is_tree else store.create_bucket)(name)
        self._command = "fs cp --replace --yes" if self.is_tree else "cp -r --yes"
        self._address = f"{name}:/d" if self.is_tree else f"{name}:d"

    def upload(self, directory: str, options: str = "") -> int:
        return run(f"{self._command} {options} {directory} {self._address}")

    def download(self, directory: str, options: str = "") -> int:
        return run(f"{self._command} {options} {self._address} {directory}")

    def files(self) -> dict[str, bytes]:
        directory = secrets.token_hex(4)
        assert self.download(directory) == 0
        return read_files(directory)


@pytest.fixture(params=["bucket", "tree"])
def remote(store: blockstore.Store, request: pytest.FixtureRequest) -> Remote:
    return Remote(store, request.param)


def write_dated(root: str, content: bytes, mtime_ns: int) -> None:
    write_files(root, {"f": content})
    os.utime(f"{root}/f", ns=(mtime_ns, mtime_ns))


@pytest.mark.parametrize(
    ("local_ns", "bucket_skips", "tree_skips"),
    [
        (MTIME_NS, True, True),
        (MTIME_NS + 1, False, False),
        (MTIME_NS - 500, True, True),  # rounded to a second
        (MTIME_NS + 500, False, True),  # rounded to a microsecond
        (MTIME_NS - 500 + SECOND_NS, True, True),
        (MTIME_NS - 500 - SECOND_NS, True, False),
        (MTIME_NS - 500 + 3 * SECOND_NS, False, False),
    ],
)
def test_download_tolerates_rounded_times(
    remote: Remote, local_ns: int, bucket_skips: bool, tree_skips: bool
) -> None:
    write_dated("in", b"new", MTIME_NS)
    write_dated("out", b"new", local_ns)
    ino = os.stat("out/f").st_ino
    assert remote.upload("in") == remote.download("out") == 0
    skips = tree_skips if remote.is_tree else bucket_skips
    assert (os.stat("out/f").st_ino == ino) == skips
    write_dated("out", b"old", local_ns)
    assert remote.download("out") == 0
    assert read_files("out") == {"f": b"new"}


@pytest.mark.parametrize("local_ns", [MTIME_NS, MTIME_NS - 500])
def test_upload_trusts_no_time(remote: Remote, local_ns: int) -> None:
    write_dated("in", b"old", MTIME_NS)
    assert remote.upload("in") == 0
    write_dated("in", b"new", local_ns)
    assert remote.upload("in") == 0
    assert remote.files() == {"f": b"new"}


def test_delete_spares_excluded_files_in_extraneous_directories(remote: Remote) -> None:
    old = {"keep": b"1", "gone/a": b"1", "gone/b.o": b"1", "cache/c": b"1"}
    write_files("old", old)
    write_files("new", {"keep": b"22"})
    options = "--delete --exclude *.o --exclude /cache/"
    expected = {"keep": b"22", "gone/b.o": b"1", "cache/c": b"1"}
    assert remote.upload("new") == remote.download("old", options) == 0
    assert read_files("old") == expected
    write_files("old", old)
    assert remote.upload("old") == remote.upload("new", options) == 0
    assert remote.files() == expected


def test_only_trees_delete_local_symlinks_and_empty_directories(remote: Remote) -> None:
    write_files("in", {"f": b"1"})
    write_files("out", {"emptied/x": b"1"})
    write_files("elsewhere", {"precious": b"1"})
    Path("out/empty").mkdir()
    Path("out/link").symlink_to("../elsewhere")
    assert remote.upload("in") == remote.download("out", "--delete") == 0
    assert sorted(os.listdir("out")) == (["f"] if remote.is_tree else ["empty", "f", "link"])
    assert read_files("elsewhere") == {"precious": b"1"}


def test_source_with_only_an_empty_directory_empties_only_a_tree(remote: Remote) -> None:
    write_files("old", {"f": b"1"})
    Path("new/empty").mkdir(parents=True)
    assert remote.upload("old") == 0
    assert remote.upload("new", "--delete") == (0 if remote.is_tree else blockstore.NotFound.exit_code)
    assert remote.files() == ({} if remote.is_tree else {"f": b"1"})


def test_listed_name_that_is_missing_is_reported_and_not_deleted(remote: Remote) -> None:
    write_files("old", {"missing": b"1", "unlisted": b"1", "d/gone": b"1"})
    write_files("new", {"d/f": b"1"})
    Path("list").write_text("missing\nd\n")
    assert remote.upload("old") == 0
    assert remote.upload("new", "--delete --files-from list") == 64
    assert remote.upload("new", "--delete --files-from list --skip") == 0
    assert set(remote.files()) == {"missing", "unlisted", "d/f"}


def test_dry_run_changes_nothing_and_only_buckets_fail_for_skipped_files(remote: Remote) -> None:
    write_files("old", {"gone": b"1"})
    write_files("new", {"f": b"1"})
    Path("new/broken").symlink_to("nowhere")
    assert remote.upload("old") == 0
    assert remote.upload("new", "--delete --dry-run") == (0 if remote.is_tree else 64)
    assert remote.files() == {"gone": b"1"}


def test_delete_swaps_files_and_directories(remote: Remote) -> None:
    old = {"a/x": b"1", "a/d/y": b"1", "b": b"1"}
    new = {"a": b"file", "b/d/x": b"below"}
    write_files("in", new)
    write_files("out", old)
    assert remote.upload("in") == 0
    if not remote.is_tree:
        assert remote.download("out") == 64
        assert read_files("out") == old
    assert remote.download("out", "--delete") == 0
    assert read_files("out") == new
