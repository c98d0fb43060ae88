"""`blockstore block` on an embedded store: streams, sparse files and refusals."""

from __future__ import annotations

import io
import random
import sys
from pathlib import Path

import pytest

from blockstore.ids import GiB, KiB, MiB
from tests.support.command_line import CommandRunner, command
from tests.support.embedded_store import directory, select_store, store

__all__ = ["command", "directory", "select_store", "store"]

pytestmark = pytest.mark.usefixtures("store")


def test_write_reads_stdin_and_read_writes_stdout(
    command: CommandRunner, monkeypatch: pytest.MonkeyPatch
) -> None:
    command("block", "create", "vm2", "100")
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(b"hello\n")))
    command("block", "write", "vm2", "-", "--offset", "10")
    assert command("block", "read", "vm2", "--offset", "10", "--length", "6").out == "hello\n"


def test_disk_usage_includes_the_journal(command: CommandRunner, store) -> None:
    store.create_block_device("journaled", GiB).write(0, b"x" * 8 * KiB)
    stats = command("block", "show", "journaled", "--json").json()
    assert stats["disk_bytes"] + stats["open_disk_bytes"] >= 8 * KiB
    [usage] = [
        line for line in command("block", "show", "journaled").out.splitlines() if "disk usage" in line
    ]
    assert usage.endswith(" KiB")


def test_write_and_read_preserve_holes(command: CommandRunner, tmp_path: Path) -> None:
    data = random.Random(2).randbytes(MiB)
    source, target = tmp_path / "sparse", tmp_path / "out"
    with source.open("wb") as file:
        file.seek(3 * GiB + 5)
        file.write(data)
        file.truncate(6 * GiB)
    command("block", "create", "vm4", "8GiB")
    command("block", "write", "vm4", source, "--offset", "1M")
    assert command("block", "show", "vm4", "--json").json()["allocated_bytes"] < 3 * MiB
    command("block", "read", "vm4", target, "--offset", "1M")
    assert target.stat().st_size == 8 * GiB - MiB
    assert target.stat().st_blocks * 512 < 2 * MiB
    with target.open("rb") as file:
        file.seek(3 * GiB)
        assert file.read(MiB + 10) == bytes(5) + data + bytes(5)
    source.write_bytes(bytes(5 * MiB))
    command("block", "write", "vm4", source, "--offset", "3G")
    assert command("block", "show", "vm4", "--json").json()["allocated_bytes"] < KiB
    command("block", "delete", "vm4", "--yes")


def test_invalid_commands_are_rejected(command: CommandRunner, tmp_path: Path) -> None:
    command("block", "create", "vm3", "1M")
    command("bucket", "create", "b3")
    (tmp_path / "large").write_bytes(bytes(2 * MiB))
    existing_file = str(tmp_path / "kept")
    (tmp_path / "kept").write_bytes(b"mine")
    for arguments, code, message in (
        (("create", "vm4", "65T"), 64, "64 TiB"),
        (("create", "vm4", "1.5X"), 64, "'1.5X'"),
        (("create", "UPPER", "1G"), 64, "'UPPER'"),
        (("create", "b3", "1G"), 73, "bucket 'b3'"),
        (("show", "b3"), 64, "'b3' is a bucket, not a block device"),
        (("show", "none"), 66, "block device 'none'"),
        (("write", "vm3", str(tmp_path / "large")), 64, "2,097,152 bytes"),
        (("write", "vm3", str(tmp_path / "missing")), 64, "No such file"),
        (("read", "vm3", existing_file, "--length", "2M"), 64, "1,048,576 bytes"),
        (("read", "vm3", existing_file, "--offset", "2M"), 64, "Offset 2,097,152"),
        (("discard", "vm3", "--offset", "1M", "--length", "1"), 64, "1,048,576 bytes"),
        (("read", "vm3@gone"), 66, "snapshot 'gone' of block device 'vm3'"),
        (("read", "vm3:x"), 64, "an object"),
        (("resize", "vm3", "1K"), 64, "--yes"),
        (("resize", "vm3", "0"), 64, "block delete vm3"),
        (("discard", "vm3", "--offset", "0", "--length", "1K"), 64, "--yes"),
        (("delete", "vm3"), 64, "--yes"),
        (("diff", "vm3"), 64, "DEVICE@SNAPSHOT"),
        (("diff", "vm3@a", "vm1@b"), 64, "same block device"),
        (("snapshot", "delete", "vm3@x", "--yes"), 66, "snapshot 'x'"),
        (("read", "vm3", str(tmp_path)), 64, "Is a directory"),
    ):
        assert message in command("block", *arguments, code=code).err, arguments
    assert (tmp_path / "kept").read_bytes() == b"mine"
    message = command("bucket", "show", "vm3", code=64).err
    assert message == "'vm3' is a block device, not a bucket.\nUse `blockstore block`.\n"
    message = command("bucket", "create", "vm3", "--exist-ok", code=73).err
    assert "block device 'vm3'" in message
    assert "bucket" in message
    assert "block device 'vm3'" in command("bucket", "create", "vm3", code=73).err
