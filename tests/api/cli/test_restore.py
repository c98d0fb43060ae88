"""`restore -r` of a name that is not a folder."""

from __future__ import annotations

import blockstore
from tests.support.command_line import run
from tests.support.embedded_store import directory, select_store, store
from tests.support.local_files import empty_working_directory

__all__ = ["directory", "empty_working_directory", "select_store", "store"]


def test_recursive_restore_of_object_or_missing_name(store: blockstore.Store) -> None:
    bucket = store.create_bucket("k")
    bucket.put("R/x", b"old")
    bucket.snapshot("s")
    bucket.put("R/x", b"new")
    bucket.put("later/y", b"new")
    assert run("restore -r k:R/x --at s --yes --to found/") == 0
    assert (bucket.get("found/x"), bucket.get("R/x")) == (b"old", b"new")
    assert run("restore -r k:R/x --at s --yes") == 0
    assert bucket.get("R/x") == b"old"
    assert run("restore -r k:typo --at s --yes") == 66
    assert run("restore -r k:later --at s --yes --to found/") == 66
    assert run("restore -r k:later --at s --yes") == 0
    assert not bucket.exists("later/y")
