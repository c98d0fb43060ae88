"""`fs check --repair` and `--offline`."""

from __future__ import annotations

import pytest

from blockstore import FileTree
from blockstore.errors import Corrupt, InvalidRequest
from tests.support.command_line import CommandRunner, command
from tests.support.embedded_store import directory, select_store, store

__all__ = ["command", "directory", "select_store", "store"]

LEFTOVER = "/.blockstore-0123456789abcdef"


def test_leftovers_are_deleted_only_by_an_offline_repair(command: CommandRunner, store) -> None:
    tree = store.create_file_tree("home", exist_ok=True)
    tree.write(LEFTOVER, b"x")
    command("fs", "check", "home", "--offline", code=InvalidRequest.exit_code)
    assert command("fs", "check", "home", "--repair", "--json", code=Corrupt.exit_code).json()["mended"] == 0
    assert tree.exists(LEFTOVER)
    assert command("fs", "check", "home", "--repair", "--offline", "--json").json()["mended"] == 1
    assert tree.listdir("/") == []


def test_equal_problems_are_counted_on_one_line(
    command: CommandRunner, store, monkeypatch: pytest.MonkeyPatch
) -> None:
    store.create_file_tree("home", exist_ok=True)
    problems = [*["Unused data."] * 147, "A wrong count."]
    monkeypatch.setattr(FileTree, "check", lambda *_, **__: (problems, 0))
    repeated, single, _ = command("fs", "check", "home", code=Corrupt.exit_code).out.splitlines()
    assert ("147" in repeated, single) == (True, problems[-1])
    assert command("fs", "check", "home", "--json", code=Corrupt.exit_code).json()["problems"] == problems
