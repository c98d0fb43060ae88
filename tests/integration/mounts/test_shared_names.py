"""Directories and symbolic links on several real mounts (invariant 23). `tests/extended` adds faults."""

from __future__ import annotations

from tests.support.mounts.shared_names import SharedNames
from tests.support.seeds import seeds


def test_mounts_never_resolve_an_old_name(store, home_mount, store_path, mount, tmp_path) -> None:
    tree, roots = store.file_tree("home"), [home_mount.directory, mount(store_path, "home").directory]
    for seed in seeds(2):
        SharedNames(tree, roots, tmp_path / str(seed), seed).run(25, has_readers=bool(seed % 2))
    assert tree.check() == ([], 0)
