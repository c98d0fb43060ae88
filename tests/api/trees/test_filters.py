"""Filters and file lists in `fs cp` and `FileTree.copy_in`.

Pattern semantics are tested in `tests/unit/sync/test_filter_rules.py`.
"""

from __future__ import annotations

import io
import os
import sys
from pathlib import Path

import pytest

from tests.support.command_line import CommandRunner, command
from tests.support.embedded_store import directory, select_store, store

__all__ = ["command", "directory", "select_store", "store"]

NAMES = ("a.txt", "b.tmp", "cache/c.txt", "docs/d.txt", "docs/e.tmp", "docs/cache/f.txt")


@pytest.fixture
def source(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    folder = tmp_path / "source"
    for name in NAMES:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(name)
    (folder / "docs").chmod(0o750)
    folder.chmod(0o700)
    monkeypatch.chdir(tmp_path)
    return folder


def files(root) -> list[str]:
    """Return the relative paths of all files below a local or tree directory."""
    return sorted(str(path.relative_to(root)) for path in root.rglob("*") if path.is_file())


def test_patterns_filter_uploads_and_downloads(command: CommandRunner, store, source: Path) -> None:
    filters = ("--include", "e.tmp", "--exclude", "*.tmp", "--exclude", "/cache/")
    expected = ["a.txt", "docs/cache/f.txt", "docs/d.txt", "docs/e.tmp"]
    command("fs", "create", "p")
    command("fs", "cp", *filters, source, "p:/x")
    command("cp", "-r", source, "p:/y")
    command("cp", "-r", *filters, "p:/y", "back")
    assert files(store.file_tree("p") / "x") == files(Path("back")) == expected
    assert command("fs", "cp", "--exclude", "a*", "source/a.txt", "source/b.tmp", "p:/z").out.startswith(
        "Copied 1 "
    )


def test_files_from_selects_files(
    command: CommandRunner, store, source: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    command("fs", "create", "l")
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(b"./docs/cache\0a.txt\0gone\0")))
    result = command("fs", "cp", "--files-from", "-", source, "l:/", "--json", code=64).json()
    assert [Path(entry["name"]).name for entry in result["left_out"]] == ["gone"]
    tree = store.file_tree("l")
    assert files(tree / "/") == ["a.txt", "docs/cache/f.txt"]
    assert [tree.stat(path).st_mode & 0o777 for path in ("/", "/docs")] == [0o755, 0o750]
    Path("list").write_text("docs\n")
    command("fs", "cp", "--files-from", "list", "l:/", "back")
    assert files(Path("back")) == ["docs/cache/f.txt"]


def test_multiple_sources_are_copied_into_directory(command: CommandRunner, store, source: Path) -> None:
    command("fs", "create", "s")
    (source / "link").symlink_to("a.txt")
    result = command(
        "fs", "cp", "source/docs", "source/cache/", "none", "source/a.txt", "s:/new", "--json", code=64
    )
    assert result.json()["left_out"] == [{"name": "none", "reason": "No such file or directory"}]
    tree = store.file_tree("s")
    assert files(tree / "new") == ["a.txt", "c.txt", "docs/cache/f.txt", "docs/d.txt", "docs/e.tmp"]
    assert tree.stat("/new/docs").st_mode & 0o777 == 0o750
    several = ("s:/new/docs", "s:/none", "s:/new/a.txt", "back")
    assert command("fs", "cp", "--skip", *several, "--exclude", "/docs/cache", "--json").json()["names"] == 4
    assert files(Path("back")) == ["a.txt", "docs/d.txt", "docs/e.tmp"]
    for line in (("-", "source/a.txt", "s:/"), ("--files-from", "x", "source/a.txt", "source/docs", "s:/")):
        assert "--files-from" in command("fs", "cp", *line, code=64).err
    assert os.listdir("back/docs")


def test_api_accepts_rules_and_names(store, source: Path) -> None:
    tree = store.create_file_tree("api")
    tree.copy_in(source, "/", rules=["- *.tmp", "- /cache/"], names=["docs", "cache"])
    assert files(tree / "/") == ["docs/cache/f.txt", "docs/d.txt"]
    tree.copy_out("/docs", "back", rules=["+ d.txt", "- *"])
    assert files(Path("back")) == ["d.txt"]
    with pytest.raises(FileNotFoundError, match="gone"):
        tree.copy_in(source, "/", names=["gone"])
