"""`block write` refuses disk images that are not raw."""

from __future__ import annotations

import sys

import pytest

from tests.support.command_line import command
from tests.support.embedded_store import directory, select_store, store

__all__ = ["command", "directory", "select_store", "store"]


@pytest.mark.parametrize("data", [b"QFI\xfb3", b"KDMV1", b"vhdxfile"])
def test_image_is_refused_before_the_device_is_touched(command, store, tmp_path, monkeypatch, data) -> None:
    name, path = f"vm-{data.hex()}", tmp_path / "image"
    device = store.create_block_device(name, 4_096)
    device.write(0, b"disk")
    path.write_bytes(data)
    with path.open() as stdin, monkeypatch.context() as patched:
        patched.setattr(sys, "stdin", stdin)
        for source in ("-", path):
            assert "qemu-img convert" in command("block", "write", name, source, code=64).err
    device.write(4, b"!")
    assert device.read(0, 5) == b"disk!"
    command("block", "write", name, path, "--unconverted")
    assert store.block_device(name).read(0, len(data)) == data
    path.write_bytes(b"raw " + data)
    command("block", "write", name, path)
    assert store.block_device(name).read(0, 4) == b"raw "
