"""The kernel's caches are kept only for content that is provably the same."""

from __future__ import annotations

from pathlib import Path

import pytest

import blockstore


def test_reused_snapshot_name_shows_the_new_snapshot(store: blockstore.Store, here: Path) -> None:
    tree, then = store.file_tree("home"), here / ".snapshots" / "nightly"
    (here / "file").write_text("first")
    tree.snapshot("nightly")
    assert (then / "file").read_text() == "first"
    assert not (then / "added").exists()
    tree.delete_snapshot("nightly")
    assert not then.exists()
    (here / "file").write_text("second")
    (here / "added").touch()
    tree.snapshot("nightly")
    assert (then / "file").read_text() == "second"
    assert (then / "added").exists()


@pytest.mark.parametrize("size", [100, 2 << 20])
def test_write_after_a_rollback_replaces_cached_pages(store: blockstore.Store, here: Path, size: int) -> None:
    """A rollback rewinds the file's write counter, so the next write repeats an earlier value."""
    tree, path = store.file_tree("home"), f"/{here.name}/file"
    tree.write(path, b"0" * size)
    tree.snapshot(here.name)
    tree.write(path, b"1" * size)
    assert set((here / "file").read_bytes()) == set(b"1")
    tree.rollback(here.name)
    tree.write(path, b"2" * size)
    assert set((here / "file").read_bytes()) == set(b"2")
