"""CLI conventions shared by objects and tree files: `-`, missing operands and pipes."""

from __future__ import annotations

import io
import os
import sys
from pathlib import Path

import pytest

from tests.support.command_line import CommandRunner, command
from tests.support.embedded_store import directory, select_store, store

__all__ = ["command", "directory", "select_store", "store"]

pytestmark = pytest.mark.usefixtures("store")


def test_a_dash_is_standard_output(
    command: CommandRunner, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("a").write_text("hello\n")
    command("fs", "create", "out")
    command("fs", "cp", "a", "out:/a")
    command("fs", "snapshot", "create", "out@one")
    for line in (("cp", "out:/a"), ("fs", "cp", "out:/a"), ("fs", "cp", "out@one:/a")):
        assert command(*line, "-").out == "hello\n"
    assert os.listdir() == ["a"]
    assert "directory" in command("fs", "cp", "out:/", "-", code=64).err
    command("fs", "cp", "out:/a", "./-")
    assert Path("-").read_text() == "hello\n"


def test_a_dash_is_standard_input(command: CommandRunner, monkeypatch: pytest.MonkeyPatch) -> None:
    content = os.urandom(3 << 20)
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(content)))
    command("fs", "create", "in")
    command("fs", "mkdir", "in:/docs")
    assert "file name" in command("fs", "cp", "-", "in:/docs", code=64).err
    assert command("cp", "-", "in:/docs/a", "--json").json() == {"names": 1, "bytes": len(content)}
    assert command("fs", "du", "-s", "in:/docs", "--json").json()["bytes"] == len(content)


@pytest.mark.parametrize("kind", ["tree", "bucket"])
def test_rm_continues_after_missing_name(command: CommandRunner, tmp_path: Path, kind: str) -> None:
    (tmp_path / "x").write_text("1")
    command(*(("fs", "create") if kind == "tree" else ("bucket", "create")), f"rm-{kind}")
    root = f"rm-{kind}:/"
    for name in "abcde":
        command("cp", tmp_path / "x", f"{root}{name}")
    stderr = command("rm", f"{root}no", f"{root}a", f"{root}none", f"{root}b", code=66).err
    assert "/no'" in stderr
    assert "2 of the given names" in stderr
    assert "2 other items were" in stderr
    assert "1 other item was" in command("rm", f"{root}no", f"{root}c", code=66).err
    assert [line.split()[-1].lstrip("/") for line in command("ls", root).out.splitlines()] == ["d", "e"]


@pytest.mark.parametrize("kind", ["tree", "bucket"])
def test_recursive_rm_continues_after_missing_folder(
    command: CommandRunner, tmp_path: Path, kind: str
) -> None:
    (tmp_path / "d").mkdir()
    (tmp_path / "d" / "x").write_text("1")
    command(*(("fs", "create") if kind == "tree" else ("bucket", "create")), f"rmr-{kind}")
    root = f"rmr-{kind}:/"
    command("cp", "-r", tmp_path / "d", f"{root}d")
    command("cp", "-r", tmp_path / "d", f"{root}kept")
    assert "/no" in command("rm", "-r", "--yes", f"{root}no", f"{root}d", code=66).err
    assert [line.split()[-1].strip("/") for line in command("ls", root).out.splitlines()] == ["kept"]


def test_a_directory_among_files_is_refused_before_anything_is_removed(
    command: CommandRunner, tmp_path: Path
) -> None:
    (tmp_path / "x").write_text("1")
    command("fs", "create", "mixed")
    command("fs", "mkdir", "mixed:/d")
    command("fs", "cp", tmp_path / "x", "mixed:/a")
    assert " -r" in command("fs", "rm", "mixed:/a", "mixed:/d", code=64).err
    assert len(command("fs", "ls", "mixed:/").out.splitlines()) == 2


@pytest.mark.parametrize("line", [("get", "pipes:a"), ("cp", "pipes:a"), ("fs", "cp", "piped:/a")])
def test_fifo_target_is_written_and_not_replaced(
    command: CommandRunner, tmp_path: Path, line: tuple[str, ...]
) -> None:
    """Treating a special file as a regular one would replace it, even `/dev/null` when run as root."""
    (tmp_path / "a").write_text("hello\n")
    command("bucket", "create", "pipes", "--exist-ok")
    command("put", tmp_path / "a", "pipes:a")
    if "piped" not in command("fs", "list").out:
        command("fs", "create", "piped")
    command("fs", "cp", tmp_path / "a", "piped:/a")
    os.mkfifo(tmp_path / "pipe")
    (tmp_path / "link").symlink_to("pipe")
    for target in ("pipe", "link"):
        reader = os.open(tmp_path / "pipe", os.O_RDONLY | os.O_NONBLOCK)
        try:
            command(*line, tmp_path / target)
            assert os.read(reader, 100) == b"hello\n"
        finally:
            os.close(reader)
    assert (tmp_path / "pipe").is_fifo()
    assert (tmp_path / "link").is_symlink()


def test_standard_output_by_another_name_is_not_replaced(command: CommandRunner, tmp_path: Path) -> None:
    """The test uses its own symlink in place of `/dev/stdout`."""
    (tmp_path / "a").write_text("hello\n")
    (tmp_path / "stdout").symlink_to("/proc/self/fd/1")
    command("bucket", "create", "streams")
    command("put", tmp_path / "a", "streams:a")
    assert command("get", "streams:a", tmp_path / "stdout").out == "hello\n"
    assert (tmp_path / "stdout").is_symlink()
