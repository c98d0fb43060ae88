"""An object that was edited in place is copied again."""

from __future__ import annotations

import pytest

import blockstore
from tests.support.command_line import run
from tests.support.embedded_store import directory, select_store, store
from tests.support.local_files import empty_working_directory, read_files

__all__ = ["directory", "empty_working_directory", "select_store", "store"]


@pytest.mark.parametrize(("mode", "expected"), [("r+b", b"Xbc"), ("ab", b"abcX")])
def test_edit_drops_only_mtime(store: blockstore.Store, mode: str, expected: bytes) -> None:
    bucket = store.create_bucket(f"edit-{mode[0]}")
    bucket.put("f", b"abc", metadata={"mtime": "1000.5", "owner": "me"})
    assert run(f"cp -r {bucket.name}: out") == 0
    with bucket.open("f", mode) as file:
        file.write(b"X")
    assert bucket.stat("f").metadata == {"owner": "me"}
    assert run(f"cp -r {bucket.name}: out") == 0
    assert read_files("out") == {"f": expected}


def test_opening_without_writing_keeps_mtime(store: blockstore.Store) -> None:
    bucket = store.create_bucket("unchanged")
    bucket.put("f", b"abc", metadata={"mtime": "1000.5"})
    bucket.open("f", "r+b").close()
    assert bucket.stat("f").metadata == {"mtime": "1000.5"}
