"""Commands for objects and snapshots, on an embedded store: output, effects and exit codes."""

from __future__ import annotations

import hashlib
import io
import random
import re
import shlex
import sys
from datetime import datetime, timedelta
from pathlib import Path
from unittest.mock import ANY

import pytest

from tests.support.command_line import CommandRunner, command
from tests.support.embedded_store import directory, select_store, store
from tests.support.folder_digests import tree_of

__all__ = ["command", "directory", "select_store", "store"]

pytestmark = pytest.mark.usefixtures("store")


@pytest.mark.parametrize("policy", ["raid5", "ec(0,2)", "replicated(0)", "ec(200,100)"])
def test_invalid_policy_is_rejected(command: CommandRunner, policy: str) -> None:
    command("bucket", "create", "never", "--policy", policy, code=64)


@pytest.mark.parametrize("name", ["a/b", "", "a b", "-x", "n" * 200])
def test_invalid_bucket_name_is_rejected(command: CommandRunner, name: str) -> None:
    command("bucket", "create", "--", name, code=64)


def test_put_and_get_round_trip(command: CommandRunner, tmp_path: Path) -> None:
    command("bucket", "create", "o1")
    content = random.Random(1).randbytes(300_000)
    (tmp_path / "in").write_bytes(content)
    put = command("put", tmp_path / "in", "o1:a/b", "--meta", "camera=old", "--json").json()
    assert (put["name"], put["size"], put["metadata"]) == ("a/b", 300_000, {"camera": "old"})
    command("get", "o1:a/b", tmp_path / "out")
    assert (tmp_path / "out").read_bytes() == content
    command("get", "o1:a/b", tmp_path / "part", "--start", "100000", "--end", "200001")
    assert (tmp_path / "part").read_bytes() == content[100_000:200_001]
    command("get", "o1:a/b", tmp_path)  # In a directory, the file is named after the last component.
    assert (tmp_path / "b").read_bytes() == content
    assert command("put", tmp_path / "in", "o1:a/b", "--if-absent", code=65).err
    command("put", tmp_path / "in", "o1:a/b", "--if-etag", put["etag"])
    command("put", tmp_path / "in", "o1:a/b", "--if-etag", put["etag"], code=65)


def test_put_reads_stdin_and_get_writes_stdout(
    command: CommandRunner, monkeypatch: pytest.MonkeyPatch
) -> None:
    command("bucket", "create", "o2")
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(b"hello\n")))
    command("put", "-", "o2:greeting")
    assert command("get", "o2:greeting").out == "hello\n"


def test_missing_items_are_named_in_errors(command: CommandRunner, tmp_path: Path) -> None:
    command("bucket", "create", "o3")
    assert "object 'x' in bucket 'o3'" in command("get", "o3:x", tmp_path / "x", code=66).err
    assert not (tmp_path / "x").exists()
    assert "bucket 'nowhere'" in command("put", __file__, "nowhere:x", code=66).err
    assert "snapshot 's'" in command("ls", "o3@s:", code=66).err
    assert "No such file" in command("put", tmp_path / "missing", "o3:x", code=64).err
    command("rm", "o3:x", code=66)


def test_ls_lists_folders_or_recurses(command: CommandRunner) -> None:
    command("bucket", "create", "l1")
    for name in ("a", "d/1", "d/2", "e\x1b[2J"):
        command("put", __file__, f"l1:{name}")
    assert command("ls", "l1").out == "a\nd/\ne\\x1b[2J\n"
    assert command("ls", "l1:d/").out == "d/1\nd/2\n"
    assert [line["name"] for line in command("ls", "-r", "l1", "--json").lines()] == [
        "a",
        "d/1",
        "d/2",
        "e\x1b[2J",
    ]
    assert command("ls", "l1", "--json").lines()[1] == {"prefix": "d/"}
    assert len(command("ls", "-l", "l1").out.splitlines()) == 3
    assert "l1" in command("ls").out.split()


def test_recursive_rm_needs_confirmation(command: CommandRunner) -> None:
    command("bucket", "create", "r1")
    for name in ("a", "d/1", "d/2"):
        command("put", __file__, f"r1:{name}")
    command("rm", "r1:", code=64)
    command("rm", "-r", "r1:d", code=64)
    assert command("ls", "-r", "r1").out.split() == ["a", "d/1", "d/2"]
    assert command("rm", "-r", "r1:d", "--yes", "--json").json() == {"deleted": 2, "undoable": ANY}
    command("rm", "-r", "r1:d", "--yes", code=66)
    assert command("ls", "-r", "r1").out.split() == ["a"]


def test_directory_round_trips_through_snapshot(command: CommandRunner, tmp_path: Path) -> None:
    rng = random.Random(2)
    source = tmp_path / "source"
    for number in range(60):
        path = source / f"d{number % 7}" / f"file {number}"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(rng.randbytes(rng.choice([0, 1, 5_000, 140_000])))
    (source / "large").write_bytes(rng.randbytes(9_000_000))  # Downloaded in several parts.
    command("bucket", "create", "t1")
    copied = command("cp", "-r", source, "t1:2026", "--json").json()
    assert (copied["objects"], copied["left_out"]) == (61, [])
    command("snapshot", "create", "t1@before")
    command("rm", "-r", "t1:2026/d1", "--yes")
    command("put", __file__, "t1:2026/large")
    command("cp", "-r", "t1@before:2026", tmp_path / "then")
    assert tree_of(tmp_path / "then") == tree_of(source)
    command("cp", "-r", "t1:2026/", tmp_path / "now")
    now = tree_of(tmp_path / "now")
    assert not [name for name in now if name.startswith("d1/")]
    assert now["large"] == hashlib.sha256(Path(__file__).read_bytes()).hexdigest()


def test_symlinks_are_rejected_or_skipped(command: CommandRunner, tmp_path: Path) -> None:
    command("bucket", "create", "t3")
    (tmp_path / "real").write_bytes(b"x")
    (tmp_path / "link").symlink_to("/etc/passwd")
    assert "symbolic link" in command("cp", "-r", tmp_path, "t3:", code=64).err
    assert command("ls", "-r", "t3").out == ""
    assert command("cp", "-r", tmp_path, "t3:", "--skip", "--json").json()["objects"] == 1
    assert command("ls", "-r", "t3").out == "real\n"


def test_snapshots_are_listed_and_deleted(command: CommandRunner) -> None:
    command("bucket", "create", "s1")
    command("put", __file__, "s1:x")
    command("snapshot", "create", "s1@one")
    command("snapshot", "create", "s1@one", code=73)
    command("snapshot", "create", "s1@a/b", code=64)
    listed = command("snapshot", "list", "s1", "--json").json()["snapshots"]
    assert [snapshot["name"] for snapshot in listed] == ["one"]
    command("snapshot", "delete", "s1@two", "--yes", code=66)
    command("snapshot", "delete", "s1@one", code=64)
    command("snapshot", "delete", "s1@one", "--yes")
    command("ls", "s1@one:", code=66)


def test_diff_and_log_report_changes(command: CommandRunner, tmp_path: Path) -> None:
    command("bucket", "create", "h1")
    (tmp_path / "file").write_bytes(b"1" * 2_048)
    command("put", __file__, "h1:a")
    command("put", __file__, "h1:b")
    command("snapshot", "create", "h1@one")
    command("put", tmp_path / "file", "h1:a")
    command("rm", "h1:b")
    command("put", tmp_path / "file", "h1:c\x1b")
    lines = command("snapshot", "diff", "h1@one").out.splitlines()
    assert [line[:3] for line in lines] == ["~ a", "- b", "+ c", "1 a"]
    assert lines[0].endswith(" → 2.0 KiB")
    assert lines[2:] == [r"+ c\x1b  2.0 KiB", "1 added, 1 changed, 1 removed."]
    *changes, counts = command("snapshot", "diff", "h1@one", "--json").lines()
    assert [(change["change"], change["name"]) for change in changes] == [
        ("changed", "a"),
        ("removed", "b"),
        ("added", "c\x1b"),
    ]
    assert (changes[0]["new"]["size"], changes[1]["new"]) == (2_048, None)
    assert counts == {"added": 1, "changed": 1, "removed": 1}
    command("snapshot", "create", "h1@two")
    assert len(command("snapshot", "diff", "h1@one:b", "h1@two").out.splitlines()) == 2
    for arguments in (["h1"], ["h1@one", "h1"], ["h1@one", "h2@two"]):
        command("snapshot", "diff", *arguments, code=64)
    assert "snapshot 'three'" in command("snapshot", "diff", "h1@three", code=66).err

    lines = command("log", "h1:a").out.splitlines()
    assert [line.split()[-1] for line in lines] == ["IN", "@two", "@one"]
    assert "now, @two" in lines[1]
    deleted, existing = command("log", "h1:b", "--json").json()["versions"]
    assert (deleted["object"], deleted["current"], deleted["first_snapshot"]) == (None, True, "two")
    assert (existing["object"]["name"], existing["last_snapshot"], existing["snapshots"]) == ("b", "one", 1)
    assert "deleted" in command("log", "h1:b").out
    assert "object 'x' in bucket 'h1'" in command("log", "h1:x", code=66).err
    command("log", "h1", code=64)


def test_restore_prints_working_undo_command(command: CommandRunner, tmp_path: Path) -> None:
    command("bucket", "create", "back1")
    (tmp_path / "new").write_bytes(b"new")
    for name in ("d/a b", "d/c", "e"):
        command("put", __file__, f"back1:{name}")
    command("snapshot", "create", "back1@one")
    command("put", tmp_path / "new", "back1:d/a b")
    command("rm", "back1:d/c", "back1:e")
    lines = command("restore", "back1:d/a b", "--at", "one", "--dry-run").out.splitlines()
    assert lines[0].startswith("~ d/a b  3 B → ")
    assert re.search(r"@one\b.*add 0, change 1 and remove 0", lines[1])
    assert "--yes" in command("restore", "back1:d/a b", "--at", "one", code=64).err
    assert command("get", "back1:d/a b").out == "new"

    output = command("restore", "-r", "back1:d", "--at", "one", "--yes").out
    assert re.search(r"@one: 1 added, 1 changed, 0 removed\.\n.*@", output)
    assert command("ls", "-r", "back1").out == "d/a b\nd/c\n"
    undo = shlex.split(output.splitlines()[-1])
    assert undo[:4] == ["blockstore", "restore", "-r", "back1:d"]
    assert command(*undo[1:], "--yes", "--json").json()["removed"] == 1
    assert command("get", "back1:d/a b").out == "new"

    elsewhere = command("restore", "back1:d/a b", "--at", "one", "--to", "f", "--yes", "--json").json()
    assert (elsewhere["added"], shlex.split(elsewhere["undo"])[2]) == (1, "back1:f")
    assert command("get", "back1:f").out == Path(__file__).read_text()


def test_restore_accepts_snapshot_name_or_time(command: CommandRunner) -> None:
    command("bucket", "create", "back2")
    command("put", __file__, "back2:x")
    command("snapshot", "create", "back2@20300101")
    assert "@20300101" in command("restore", "back2:x", "--at", "20300101").out
    soon = (datetime.now() + timedelta(minutes=1)).isoformat(sep=" ", timespec="minutes")  # Local time.
    assert "@20300101" in command("restore", "-r", "back2:", "--at", soon).out
    assert "'lunch'" in command("restore", "back2:x", "--at", "lunch", code=64).err
    assert "2001-01-01" in command("restore", "back2:x", "--at", "2001-01-01", code=66).err
    assert "object 'y'" in command("restore", "back2:y", "--at", "20300101", code=66).err


def test_a_bucket_is_rolled_back_and_forward(command: CommandRunner) -> None:
    command("bucket", "create", "back3")
    command("put", __file__, "back3:x")
    command("snapshot", "create", "back3@one")
    command("rm", "back3:x")
    command("put", __file__, "back3:y")
    assert "--yes" in command("snapshot", "rollback", "back3@one", code=64).err
    result = command("snapshot", "rollback", "back3@one", "--yes", "--json").json()
    assert (result["added"], result["changed"], result["removed"]) == (1, 0, 1)
    assert command("ls", "back3").out == "x\n"
    command(*shlex.split(result["undo"])[1:], "--yes")
    assert command("ls", "back3").out == "y\n"
    assert "no differences" in command("snapshot", "rollback", f"back3@{result['safety']}").out
    command("snapshot", "rollback", "back3@one:x", "--yes", code=64)
    command("snapshot", "rollback", "back3", "--yes", code=64)
    assert "snapshot 'two'" in command("snapshot", "rollback", "back3@two", "--yes", code=66).err


def test_a_held_snapshot_is_released_before_it_is_deleted(command: CommandRunner) -> None:
    command("bucket", "create", "hold1")
    command("snapshot", "create", "hold1@kept")
    command("snapshot", "hold", "hold1@other", code=66)
    assert command("snapshot", "hold", "hold1@kept", "--json").json()["held"] is True
    assert command("snapshot", "list", "hold1").out.splitlines()[1].endswith("held")
    refused = command("snapshot", "delete", "hold1@kept", "--yes", code=65).err
    assert "'kept'" in refused
    assert "blockstore snapshot release" in refused
    assert "'kept' of bucket 'hold1'" in command("bucket", "delete", "hold1", "--yes", code=65).err
    command("snapshot", "release", "hold1@kept")
    assert command("snapshot", "list", "hold1", "--json").json()["snapshots"][0]["held"] is False
    command("snapshot", "delete", "hold1@kept", "--yes")
    command("snapshot", "create", "hold1@kept")
    command("snapshot", "hold", "hold1@kept")
    command("bucket", "delete", "hold1", "--yes", "--even-held")
