"""A restore in place, and `cp -r --checksum`, rewrite data that looks unchanged but cannot be read."""

from __future__ import annotations

import random
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest

import blockstore
from blockstore.chunk.reader import ExtentRead
from blockstore.errors import QuorumLost
from blockstore.ids import KiB, MiB
from blockstore.models import block
from tests.integration.backup.test_unreadable_data import flip, store
from tests.support.command_line import CommandRunner, command

__all__ = ["command", "store"]

Damage = Callable[..., None]


@pytest.fixture(params=["flipped", "lost"])
def damage(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Damage:
    """Damage values of the `store`. Reads of lost ones fail with a retryable error, as on a removed disk."""
    if request.param == "flipped":
        return lambda *values: flip(tmp_path / "store", *values)

    def lose(*values: bytes) -> None:
        flip(tmp_path / "store", *values)
        monkeypatch.setattr(ExtentRead, "failure", lambda read: QuorumLost("A chunk", 0, 1))

    return lose


def test_bucket_restore_rewrites_only_unreadable_objects(
    command: CommandRunner, store: blockstore.Store, tmp_path: Path, damage: Damage
) -> None:
    rng, bucket = random.Random(1), store.create_bucket("a")
    sizes = {"empty": 0, "cached": KiB, "intact": 200 * KiB, "medium": 200 * KiB, "large": 9 * MiB}
    content = {name: rng.randbytes(size) for name, size in sizes.items()}
    for name, value in content.items():
        bucket.put(name, value)
    command("backup", "init", tmp_path / "repository")
    command("backup", "run", tmp_path / "repository")
    line = ("backup", "restore", tmp_path / "repository", "a:", "a:", "--yes", "--json")
    assert command(*line).json()["changed"] == 0
    assert bucket.get("cached") == content["cached"]
    before = {name: bucket.stat(name).etag for name in content}
    damage(content["cached"], content["medium"], content["large"][-KiB:])
    command(*line)
    rewritten = {name for name in content if bucket.stat(name).etag != before[name]}
    assert rewritten == {"cached", "medium", "large"}
    assert {name: bucket.get(name) for name in content} == content
    assert command(*line).json()["changed"] == 0


def test_tree_restore_rewrites_unreadable_files(
    command: CommandRunner, store: blockstore.Store, tmp_path: Path, damage: Damage
) -> None:
    rng, tree = random.Random(2), store.create_file_tree("home")
    content = {"/small": rng.randbytes(KiB), "/large": rng.randbytes(2 * MiB)}
    for path, value in content.items():
        tree.write(path, value)
    command("backup", "init", tmp_path / "repository")
    command("backup", "run", tmp_path / "repository")
    damage(content["/small"], content["/large"], content["/large"][-KiB:])
    line = ("backup", "restore", tmp_path / "repository", "home:", "home:", "--yes", "--json")
    assert command(*line).json()["changes"] == 3
    assert {path: store.file_tree("home").read(path) for path in content} == content


def test_device_restore_rewrites_unreadable_spans(
    command: CommandRunner, store: blockstore.Store, tmp_path: Path, damage: Damage
) -> None:
    content = random.Random(3).randbytes(2 * MiB + 5_000)
    store.create_block_device("vm", len(content)).write(0, content)
    command("backup", "init", tmp_path / "repository")
    command("backup", "run", tmp_path / "repository")
    damage(content[MiB:], content[2 * MiB + block.BLOCK_BYTES :])
    line = ("backup", "restore", tmp_path / "repository", "vm:", "vm:", "--yes", "--json")
    assert command(*line).json()["written_bytes"] == MiB + 5_000
    device = store.block_device("vm")
    assert device.read(0, device.size) == content
    assert command(*line).json()["written_bytes"] == 0


def test_device_restore_replaces_an_unreadable_header(
    command: CommandRunner, store: blockstore.Store, tmp_path: Path
) -> None:
    device = store.create_block_device("vm", MiB)
    device.write(0, b"old")
    command("backup", "init", tmp_path / "repository")
    command("backup", "run", tmp_path / "repository")
    device.resize(3 * MiB)
    device.write(2 * MiB, b"new")
    header = block.encode_header(3 * MiB)
    for path in (tmp_path / "store").glob("disk-*/fragments/*"):
        with suppress(FileNotFoundError), path.open("r+b") as file:
            if (offset := file.read().find(header)) >= 0:
                file.seek(offset)
                file.write(b"\0")
    command("backup", "restore", tmp_path / "repository", "vm:", "vm:", "--yes")
    device = store.block_device("vm", writable=True)
    assert sum(snapshot.name.startswith("before-restore") for snapshot in device.snapshots()) == 2
    assert (device.size, device.read(0, 3)) == (MiB, b"old")
    device.resize(3 * MiB)
    assert device.read(2 * MiB, 3) == bytes(3)


@pytest.mark.parametrize("from_python", [False, True])
def test_copy_with_checksum_rewrites_unreadable_objects(
    command: CommandRunner, store: blockstore.Store, tmp_path: Path, damage: Damage, from_python: bool
) -> None:
    rng, bucket, source = random.Random(4), store.create_bucket("a"), tmp_path / "source"
    content = {"cached": rng.randbytes(KiB), "intact": rng.randbytes(KiB), "large": rng.randbytes(5 * MiB)}
    source.mkdir()
    for name, value in content.items():
        (source / name).write_bytes(value)
        command("cp", "-r", source, "a:")  # Values of one append can share a checksum.
    assert bucket.get("cached") == content["cached"]
    before = {name: bucket.stat(name).etag for name in content}
    damage(content["cached"], content["large"][-KiB:])
    if from_python:
        bucket.copy_in(source, replace=True, checksum=True)
    else:
        command("cp", "-r", "--checksum", source, "a:")
    assert {name for name in content if bucket.stat(name).etag != before[name]} == {"cached", "large"}
    assert {name: bucket.get(name) for name in content} == content
