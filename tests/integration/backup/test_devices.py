"""Restoring a block device to a file, a pipe or the store."""

from __future__ import annotations

import os
import random
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import blockstore
from blockstore.ids import KiB, MiB
from tests.support.command_line import CommandRunner, command
from tests.support.embedded_store import directory, select_store, store

__all__ = ["command", "directory", "select_store", "store"]

SIZE = 20 * MiB + 5_000


def test_device_restores_to_a_file_and_to_the_store(
    command: CommandRunner, store: blockstore.Store, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("BLOCKSTORE_BACKUP_PASSPHRASE", "correct horse")
    rng = random.Random(1)
    device = store.create_block_device("vm", SIZE)
    repository, versions, content = tmp_path / "repository", [], []
    command("backup", "init", repository)
    for _ in range(3):
        device.write(2 * MiB, rng.randbytes(3 * MiB))
        for _ in range(20):
            device.write(rng.randrange(SIZE - 9_000), rng.randbytes(rng.choice([1, 4 * KiB, 9_000])))
        device.write_zeroes(3 * MiB, 300 * KiB)
        device.write(SIZE - 3, b"end")
        versions.append(command("backup", "run", repository, "vm", "--json").json()["version"])
        content.append(device.read(0, SIZE))
    for version, earlier in zip(versions, content, strict=True):
        command("backup", "restore", repository, "vm:", tmp_path / "image", "--at", version, "--yes")
        assert (tmp_path / "image").read_bytes() == earlier
    assert (tmp_path / "image").stat().st_blocks * 512 < 12 * MiB, "unwritten ranges are holes"
    command("backup", "restore", repository, "vm:", "again:", "--at", versions[0])
    assert store.block_device("again").read(0, SIZE) == content[0]
    command("backup", "restore", repository, "vm:", "again:", "--yes")
    assert store.block_device("again").read(0, SIZE) == content[2]
    assert len(store.block_device("again").snapshots()) == 1
    assert "vm:" in command("backup", "restore", repository, "vm:x", "-", code=64).err
    assert command("backup", "drill", repository, "vm", "--values", "3", "--json").json()["values"] == 3
    carried = tmp_path / "carried"
    command("backup", "export", repository, "--to", carried)
    assert command("backup", "import", repository, "--from", carried, "--json").json()["files"] == 0
    command("backup", "restore", carried, "vm:", tmp_path / "image", "--yes")
    assert (tmp_path / "image").read_bytes() == content[2]


def test_restore_to_a_pipe_writes_zeros_for_holes(command, store, tmp_path, monkeypatch):
    monkeypatch.setenv("BLOCKSTORE_BACKUP_PASSPHRASE", "correct horse")
    repository, pipe = tmp_path / "repository", tmp_path / "pipe"
    store.create_block_device("sparse", 3 << 20).write(1 << 20, b"data")
    command("backup", "init", repository)
    command("backup", "run", repository, "sparse")
    os.mkfifo(pipe)
    with ThreadPoolExecutor(1) as pool:
        received = pool.submit(pipe.read_bytes)
        command("backup", "restore", repository, "sparse:", pipe)
    assert received.result() == bytes(1 << 20) + b"data" + bytes((2 << 20) - 4)
