"""Bit rot in the last write before a clean close is reported as damage, and the rest stays accessible."""

from __future__ import annotations

from pathlib import Path

import pytest

import blockstore
from blockstore.errors import Corrupt, StoreLocked
from blockstore.ids import MiB
from tests.support.command_line import CommandRunner, command
from tests.support.processes.rot import flip_stored_byte
from tests.support.waiting import wait_until

__all__ = ["command"]

LAST = b"the last write"


def write_and_close(*directories: Path, value: bytes = LAST) -> None:
    with blockstore.open(list(directories)) as store:
        bucket = store.create_bucket("b")
        bucket.put("kept", b"first")
        bucket.put("replaced", b"old")
        bucket.put("replaced", value)


def test_volume_is_damaged_until_the_write_is_discarded(tmp_path: Path, command: CommandRunner) -> None:
    directory = tmp_path / "store"
    write_and_close(directory)
    flip_stored_byte(directory, LAST)
    command("node", "discard-damaged", directory, code=64)  # not confirmed
    with blockstore.open(directory) as store:
        with pytest.raises(Corrupt, match="discard-damaged"):
            store.bucket("b").get("replaced")
        command("node", "discard-damaged", directory, "--yes", code=StoreLocked.exit_code)
    [discarded] = command("node", "discard-damaged", directory, "--yes", "--json").json()["discarded"]
    assert discarded["bytes"] > len(LAST)
    with blockstore.open(directory) as store:
        bucket = store.bucket("b")
        assert (bucket.get("kept"), bucket.get("replaced")) == (b"first", b"old")
        bucket.put("replaced", b"new")
    assert command("node", "discard-damaged", directory, "--json").json() == {"discarded": []}


def test_damaged_large_object_fails_alone(tmp_path: Path) -> None:
    write_and_close(tmp_path / "store", value=bytes(2 * MiB) + LAST)
    flip_stored_byte(tmp_path / "store", LAST)
    with blockstore.open(tmp_path / "store") as store:
        assert store.bucket("b").get("kept") == b"first"
        with pytest.raises(Corrupt):
            store.bucket("b").get("replaced")


@pytest.mark.parametrize("is_discarded", [False, True])
def test_damaged_large_object_is_reported_as_lost(
    tmp_path: Path, command: CommandRunner, is_discarded: bool
) -> None:
    directory = tmp_path / "store"
    write_and_close(directory, value=bytes(2 * MiB) + LAST)
    flip_stored_byte(directory, LAST)
    if is_discarded:
        command("node", "discard-damaged", directory, "--yes")
    with blockstore.open(directory) as store:
        bucket = store.bucket("b")
        with pytest.raises(Corrupt):
            bucket.get("replaced")
        wait_until(lambda: "data-lost" in [fact.code for fact in store.status().facts])
        assert bucket.get("kept") == b"first"
        bucket.put("replaced", bytes(2 * MiB))
        assert bucket.get("replaced") == bytes(2 * MiB)


def test_second_copy_hides_the_damage(tmp_path: Path) -> None:
    directories = [tmp_path / "one", tmp_path / "two"]
    write_and_close(*directories)
    flip_stored_byte(directories[0], LAST)
    with blockstore.open(directories) as store:
        assert store.bucket("b").get("replaced") == LAST
