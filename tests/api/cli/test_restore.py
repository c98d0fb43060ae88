"""`restore` and `snapshot diff` for buckets."""

from __future__ import annotations

import shlex
from datetime import UTC, datetime
from pathlib import Path

import pytest

import blockstore
from tests.api.cli.test_copy_and_move import bucket, contents
from tests.support.command_line import CommandRunner, command, mentions, run
from tests.support.embedded_store import directory, select_store, store
from tests.support.local_files import empty_working_directory

__all__ = ["bucket", "command", "directory", "empty_working_directory", "select_store", "store"]


def test_recursive_restore_of_object_or_missing_name(store: blockstore.Store) -> None:
    bucket = store.create_bucket("k")
    bucket.put("R/x", b"old")
    bucket.snapshot("s")
    bucket.put("R/x", b"new")
    bucket.put("later/y", b"new")
    assert run("restore -r k:R/x --at s --yes --to found/") == 0
    assert (bucket.get("found/x"), bucket.get("R/x")) == (b"old", b"new")
    assert run("restore -r k:R/x --at s --yes") == 0
    assert bucket.get("R/x") == b"old"
    assert run("restore -r k:typo --at s --yes") == 66
    assert run("restore -r k:later --at s --yes --to found/") == 66
    assert run("restore -r k:later --at s --yes") == 0
    assert not bucket.exists("later/y")


def test_undoing_restore_to_root_removes_restored_objects(
    command: CommandRunner, bucket: blockstore.Bucket
) -> None:
    bucket.put("d/x", b"old")
    bucket.snapshot("one")
    bucket.put("d/x", b"new")
    undo = command("restore", "-r", "b:d", "--at", "one", "--to", "", "--yes", "--json").json()["undo"]
    assert contents(bucket) == {"d/x": b"new", "x": b"old"}
    command(*shlex.split(undo)[1:], "--yes")
    assert contents(bucket) == {"d/x": b"new"}


def test_snapshot_name_takes_precedence_over_date(command: CommandRunner, bucket: blockstore.Bucket) -> None:
    for name in ("2026-11-23", "2999-01-01", "20300101", "later"):
        bucket.put("x", name.encode())
        bucket.snapshot(name)
    for name in ("2026-11-23", "2999-01-01", "20300101"):
        command("restore", "b:x", "--at", name, "--yes")
        assert bucket.get("x") == name.encode()


def test_time_selects_latest_earlier_snapshot(command: CommandRunner, bucket: blockstore.Bucket) -> None:
    taken = []
    for name in ("one", "two", "three"):
        bucket.put("x", name.encode())
        taken.append(bucket.snapshot(name).created)
    local = datetime.fromtimestamp((taken[1] + taken[2]) / 2)
    assert taken[1] < local.timestamp() < taken[2]
    for text in (str(local), local.isoformat(), str(local.astimezone(UTC)), str(local.astimezone())):
        bucket.put("x", b"now")
        assert command("restore", "b:x", "--at", text, "--yes", "--json").json()["snapshot"] == "two"
        assert bucket.get("x") == b"two"
    assert "no snapshot" in command("restore", "b:x", "--at", "2001-01-01", "--yes", code=66).err
    assert "'lunch'" in command("restore", "b:x", "--at", "lunch", "--yes", code=64).err


def test_restore_to_other_prefix_keeps_current_objects(
    command: CommandRunner, bucket: blockstore.Bucket
) -> None:
    bucket.put("d/1", b"old")
    bucket.put("d/2", b"2")
    bucket.snapshot("one")
    bucket.put("d/1", b"new")
    bucket.put("d/3", b"3")
    now = contents(bucket)
    line = ["restore", "-r", "b:d", "--at", "one", "--to", "found"]
    *changes, summary = command(*line, "--dry-run").out.splitlines()
    assert changes == ["+ found/1  3 B", "+ found/2  1 B"]
    assert mentions(summary, "@one", "would", "2", "0", "0")
    output = command(*line, "--yes").out.splitlines()
    assert mentions(output[0], "@one", "2 added", "0 changed", "0 removed")
    assert contents(bucket) == {**now, "found/1": b"old", "found/2": b"2"}
    undo = shlex.split(output[2])
    assert undo[:5] == ["blockstore", "restore", "-r", "b:found/", "--at"]
    assert mentions(output[1], f"@{undo[5]}")
    command(*undo[1:], "--yes")
    assert contents(bucket) == now
    command("restore", "b:d/1", "--at", "one", "--to", "x/", "--yes")
    command("restore", "b:d/1", "--at", "one", "--to", "y", "--yes")
    assert contents(bucket) == {**now, "x/1": b"old", "y": b"old"}


def test_undo_command_names_same_store(
    command: CommandRunner, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    elsewhere = tmp_path / "my store"
    with blockstore.open(elsewhere) as opened:
        created = opened.create_bucket("b")
        created.put("x", b"old")
        created.snapshot("one")
        created.put("x", b"new")
        store_options = ("--store", elsewhere)
        for line in (("snapshot", "rollback", "b@one"), ("restore", "b:x", "--at", "one")):
            undo = shlex.split(command(*line, *store_options, "--yes", "--json").json()["undo"])
            assert created.get("x") == b"old"
            assert undo[-2:] == ["--store", str(elsewhere)]
            command(*undo[1:], "--yes")
            assert created.get("x") == b"new"


def test_diff_between_snapshots(command: CommandRunner, bucket: blockstore.Bucket) -> None:
    bucket.put("d/x", b"1")
    bucket.snapshot("one")
    bucket.put("d/x", b"2")
    bucket.put("e", b"333")
    bucket.snapshot("two")
    bucket.delete("e")
    assert command("snapshot", "diff", "b@one", "b@two").out.splitlines() == [
        "~ d/x  1 B", "+ e  3 B", "1 added, 1 changed, 0 removed.",
    ]  # fmt: skip
    assert command("snapshot", "diff", "b@two").out.splitlines() == [
        "- e  3 B",
        "0 added, 0 changed, 1 removed.",
    ]
    assert (
        command("snapshot", "diff", "b@one:d/", "b@two").out.splitlines()[-1]
        == "0 added, 1 changed, 0 removed."
    )
    old, new = [
        line["old"]["size"] if line["old"] else None
        for line in command("snapshot", "diff", "b@one", "b@two", "--json").lines()[:-1]
    ]
    assert (old, new) == (1, None)
