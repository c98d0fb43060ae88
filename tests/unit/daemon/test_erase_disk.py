"""Erasing a drained disk removes only the store's own files."""

from __future__ import annotations

from blockstore.daemon.disks.replacement import erase_disk
from blockstore.node.disk.formatting import format_disk
from blockstore.runtime.disk.real_disk import open_real_disk


async def test_unreadable_and_foreign_files_stay(tmp_path) -> None:
    kept = ["00000002.unreadable", "00000003.bak"]
    async with open_real_disk(tmp_path, key=None) as disk:
        format_disk(disk, 1, "0" * 32)
        for name in ("00000001", "pulse", *kept):
            disk.replace_file(f"fragments/{name}", b"content")
        erase_disk(disk, 1, "0" * 32)
        assert disk.names("fragments") == kept
