"""`block write` warns of disk images that are not raw."""

from __future__ import annotations

import sys

from tests.support.command_line import command
from tests.support.embedded_store import directory, select_store, store

__all__ = ["command", "directory", "select_store", "store"]


def test_image_is_written_unchanged_with_a_warning(command, store, tmp_path, monkeypatch) -> None:
    store.create_block_device("vm", 4_096)
    path = tmp_path / "image"
    for data, warns in ((b"QFI\xfb3", True), (b"KDMV1", True), (b"raw KDMV", False)):
        path.write_bytes(data)
        with path.open() as stdin:
            monkeypatch.setattr(sys, "stdin", stdin)
            for source in ("-", path):
                assert ("qemu-img convert" in command("block", "write", "vm", source).err) == warns
                assert store.block_device("vm").read(0, len(data)) == data
