"""Confirmation prompts of destructive commands, `--dry-run` and `--read-only`."""

from __future__ import annotations

import io
import re
import sys
from pathlib import Path
from typing import Any

import pytest

import blockstore
from blockstore.ids import KiB
from blockstore_cli import main
from tests.support.command_line import CommandRunner, command
from tests.support.embedded_store import directory, select_store, store
from tests.support.written_blocks import read_written_blocks

__all__ = ["command", "directory", "select_store", "store"]

UNCHANGED = "Nothing was changed"
PROMPTS = {
    "rm -r b:d": r"\b2 objects .*'b:d'",
    "rm -r b:": r"\b4 objects .*'b:'",
    "bucket delete b": "bucket 'b'.* objects.* snapshots",
    "snapshot delete b@one": r"snapshot b@one\b.* 2 B",
    "snapshot delete b@one b@two": r"snapshots b@one, b@two\b.* 2 B",
    "snapshot rollback b@one": r"@one\D+1\D+1\D+1\D.*bucket '?b\b",
    "restore -r b: --at one": r"@one\D+1\D+1\D+1\D",
    "restore b:changed --at one": r"@one\D+0\D+1\D+0\D",
    "restore b:gone --at one --to d/": r"@one\D+1\D+0\D+0\D",
    "cp -r --delete {files} b:": "^[^']*'changed', 'd/1', 'd/2'[^']*$",
    "cp -r --delete b:d {files}": "^[^']*'{files}/new'[^']*$",
    "cp -r --delete b:d c:": "^[^']*'x'[^']*$",
    "block delete v": "block device 'v'.* snapshots",
    "block discard v --offset 1K --length 2K": r"2\.0 KiB .*'v'.* 1,024",
    "block resize v 4K": r"'v'.* 8\.0 KiB .* 4\.0 KiB.* write",
    "block snapshot delete v@one": r"snapshot v@one\b",
}
"""Each command line, and a pattern for the names and numbers that its question must contain."""


@pytest.fixture
def files(tmp_path: Path) -> Path:
    folder = tmp_path / "files"
    folder.mkdir()
    (folder / "new").write_bytes(b"new")
    return folder


@pytest.fixture(autouse=True)
def filled(store: blockstore.Store) -> None:
    """Two buckets and a device, the same for each test."""
    for view in store.buckets():
        store.delete_bucket(view.name, even_held=True)
    for view in store.block_devices():
        store.delete_block_device(view.name)
    bucket = store.create_bucket("b")
    for name in ("changed", "gone", "d/1", "d/2"):
        bucket.put(name, b"1")
    bucket.snapshot("one")
    bucket.put("changed", b"22")
    bucket.delete("gone")
    bucket.put("new", b"333")
    bucket.snapshot("two")
    store.create_bucket("c").put("x", b"x")
    device = store.create_block_device("v", 8 * KiB)
    device.write(0, b"v" * 8 * KiB)
    device.snapshot("one")


def everything(store: blockstore.Store, files: Path) -> dict[str, Any]:
    """Return all user-visible state: objects, devices, snapshots and local files."""
    result: dict[str, Any] = {}
    for view in store.buckets():
        bucket = store.bucket(view.name)
        result[view.name] = {info.name: bucket.get(info.name) for info in bucket.list()}
        result[f"{view.name}@"] = [(entry.name, entry.held) for entry in bucket.snapshots()]
    for view in store.block_devices():
        device = store.block_device(view.name)
        result[view.name] = device.read(0, device.size)
        result[f"{view.name}@"] = [entry.name for entry in device.snapshots()]
    return result | {path.name: path.read_bytes() for path in files.iterdir()}


class Terminal(io.StringIO):
    """A fake interactive standard input."""

    def isatty(self) -> bool:
        return True


@pytest.mark.parametrize("line", PROMPTS)
def test_destructive_command_requires_confirmation(
    command: CommandRunner, store: blockstore.Store, files: Path, monkeypatch: pytest.MonkeyPatch, line: str
) -> None:
    before = everything(store, files)
    arguments = line.format(files=files).split()
    monkeypatch.setattr(sys, "stdin", io.StringIO("y\n"))  # Piped input does not count as confirmation.
    refused = command(*arguments, code=64)
    question, _, advice = refused.err.partition("?")
    assert re.search(PROMPTS[line].format(files=re.escape(str(files))), question), question
    assert "--yes" in advice
    for reply in ("n\n", "\n"):
        monkeypatch.setattr(sys, "stdin", Terminal(reply))
        refused = command(*arguments, code=1)
        assert (refused.out.strip(), refused.err.split("? [y/N]")[0]) == ("", question)
        assert UNCHANGED in refused.err
    assert everything(store, files) == before
    monkeypatch.setattr(sys, "stdin", Terminal("y\n"))
    assert command(*arguments).out
    assert everything(store, files) != before


def test_yes_does_not_override_holds(command: CommandRunner, store: blockstore.Store, files: Path) -> None:
    command("snapshot", "hold", "b@one")
    before = everything(store, files)
    command("bucket", "delete", "b", "--yes", code=65)
    command("snapshot", "delete", "b@two", "b@one", "--yes", code=65)
    assert everything(store, files) == before
    command("bucket", "delete", "b", "--yes", "--even-held")
    assert [view.name for view in store.buckets()] == ["c"]


def test_no_prompt_when_nothing_would_change(command: CommandRunner) -> None:
    same = command("restore", "-r", "b:", "--at", "two").out
    assert re.fullmatch(rf"\D*@two\b\D*{UNCHANGED}\D*", same)
    assert command("restore", "b:changed", "--at", "two", "--json").json() == {
        "snapshot": "two", "added": 0, "changed": 0, "removed": 0, "safety": "",
    }  # fmt: skip
    assert command("snapshot", "rollback", "b@two").out == same
    assert [entry["name"] for entry in command("snapshot", "list", "b", "--json").json()["snapshots"]] == [
        "one",
        "two",
    ]


def test_dry_run_lists_changes_without_applying_them(
    command: CommandRunner, store: blockstore.Store, files: Path
) -> None:
    before = everything(store, files)
    *changes, last = command("restore", "-r", "b:", "--at", "one", "--dry-run", "--yes").out.splitlines()
    assert changes == ["~ changed  2 B → 1 B", "+ gone  1 B", "- new  3 B"]
    assert re.search(rf"@one\D+1\D+1\D+1\D+{UNCHANGED}", last)
    *changes, report = command("restore", "-r", "b:", "--at", "one", "--dry-run", "--json").lines()
    assert [(entry["change"], entry["name"]) for entry in changes] == [
        ("changed", "changed"),
        ("added", "gone"),
        ("removed", "new"),
    ]
    assert [entry["old"] and entry["old"]["size"] for entry in changes] == [2, None, 3]
    assert [entry["new"] and entry["new"]["size"] for entry in changes] == [1, 1, None]
    assert report == {"snapshot": "one", "added": 1, "changed": 1, "removed": 1, "safety": ""}
    *changes, last = command("cp", "-r", files, "b:", "--delete", "--dry-run", "--yes").out.splitlines()
    assert changes == ["~ new  3 B", "- changed  2 B", "- d/1  1 B", "- d/2  1 B"]
    assert re.search(rf"copy 1\D+delete 3\D+{UNCHANGED}", last)
    *changes, report = command("cp", "-r", files, "b:x", "--dry-run", "--json").lines()
    assert changes == [{"change": "added", "name": "x/new", "size": 3}]
    assert {**report, "seconds": 0} == {
        "objects": 1,
        "bytes": 3,
        "seconds": 0,
        "equal": 0,
        "deleted": 0,
        "left_out": [],
    }
    assert everything(store, files) == before


CHANGING = """
put {files}/new b:x
cp {files}/new b:x
cp b:changed b:x
cp -r {files} b:x
cp -r b:d b:x
cp -r b:d c:
mv b:changed b:x
mv -r b:d b:x
mv b:changed c:
rm b:changed
rm -r b:d --yes
restore b:changed --at one --yes
restore -r b: --at one --yes
snapshot create b@three
snapshot delete b@one --yes
snapshot hold b@one
snapshot rollback b@one --yes
snapshot clone b@one n
bucket create n
bucket delete b --yes
block create n 1M
block write v {files}/new
block discard v --offset 0 --length 1K --yes
block resize v 16K
block delete v --yes
block snapshot create v@two
block snapshot delete v@one --yes
""".strip().splitlines()


@pytest.mark.parametrize("line", CHANGING)
def test_read_only_rejects_modifying_commands(
    command: CommandRunner, store: blockstore.Store, files: Path, line: str, capfd: pytest.CaptureFixture[str]
) -> None:
    before = everything(store, files)
    code = main.run([*line.format(files=files).split(), "--read-only"])
    output = capfd.readouterr().err
    assert "Traceback" not in output
    assert code == 77, output
    assert everything(store, files) == before


def test_reading_changes_no_byte_of_the_store(command: CommandRunner, tmp_path: Path, files: Path) -> None:
    with blockstore.open(tmp_path / "store") as opened:
        bucket = opened.create_bucket("b")
        bucket.put("d/new", b"1")
        bucket.snapshot("one")

    def on_disk() -> dict[str, tuple[int, dict[int, bytes]]]:
        result = [path for path in (tmp_path / "store").rglob("*") if path.is_file()]
        return {str(path): (path.stat().st_mtime_ns, read_written_blocks(path)) for path in result}

    before = on_disk()
    for line in (
        "cp -r b:d {files}",
        "cp b:d/new {files}/other",
        "ls -r b@one",
        "cp -r b: {files} --dry-run",
    ):
        command(*line.format(files=files).split(), "--read-only", "--store", tmp_path / "store")
    assert {path.name: path.read_bytes() for path in files.iterdir()} == {"new": b"1", "other": b"1"}
    assert on_disk() == before
