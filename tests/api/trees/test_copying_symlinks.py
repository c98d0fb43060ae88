"""A repeated copy compares the targets of symbolic links, whose times are often fixed by build tools."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

import blockstore


@pytest.mark.parametrize("target", ["v2", "version-2"])
def test_retargeted_link_with_the_same_mtime_is_copied(tmp_path: Path, target: str) -> None:
    link = tmp_path / "source" / "current"
    link.parent.mkdir()
    with blockstore.open(tmp_path / "store") as store:
        tree = store.create_file_tree("builds")
        for destination in ("v1", target):
            link.unlink(missing_ok=True)
            link.symlink_to(destination)
            os.utime(link, (1, 1), follow_symlinks=False)
            tree.copy_in(link.parent, "/", replace=True)
            tree.copy_out("/", tmp_path / "copy", replace=True)
            assert tree.readlink("/current") == os.readlink(tmp_path / "copy" / "current") == destination
