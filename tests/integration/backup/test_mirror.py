"""Importing a repository mirror restores lost files without reverting later key or hold changes."""

from __future__ import annotations

from pathlib import Path

import pytest

import blockstore
from blockstore.backup import prune as prune_module
from tests.support.command_line import CommandRunner, command
from tests.support.embedded_store import directory, select_store, store

__all__ = ["command", "directory", "select_store", "store"]


@pytest.fixture
def new_key(tmp_path: Path) -> Path:
    key = tmp_path / "new.key"
    key.write_text("another secret")
    key.chmod(0o600)
    return key


@pytest.fixture
def repositories(
    command: CommandRunner, store: blockstore.Store, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> tuple[Path, Path]:
    """A repository with three versions of a bucket, and a copy of it."""
    monkeypatch.setenv("BLOCKSTORE_BACKUP_PASSPHRASE", "correct horse")
    monkeypatch.setattr(prune_module, "GRACE_SECONDS", 0.0)
    repository, copy = tmp_path / "repository", tmp_path / "copy"
    command("backup", "init", repository)
    for number in range(3):
        store.create_bucket("photos", exist_ok=True).put("a", b"%d" % number)
        command("backup", "run", repository, "photos")
    command("backup", "export", repository, "--to", copy)
    return repository, copy


def versions_to_prune(command: CommandRunner, repository: Path) -> list[str]:
    planned = command("backup", "prune", repository, "--dry-run", "--json").lines()
    return [line["version"] for line in planned if "version" in line and not line["kept"]]


def versions(command: CommandRunner, location: Path) -> list[str]:
    return [
        version["version"] for version in command("backup", "list", location, "--json").json()["versions"]
    ]


@pytest.mark.parametrize("verb", ["import", "export"])
def test_copying_back_does_not_restore_a_removed_passphrase(
    command: CommandRunner, repositories: tuple[Path, Path], new_key: Path, verb: str
) -> None:
    repository, copy = repositories
    command("backup", "key", "add", repository, "new", "--new-key-file", new_key)
    command("backup", "key", "remove", repository, "first", "--yes", "--key-file", new_key)
    command(
        "backup", verb, *((repository, "--from", copy) if verb == "import" else (copy, "--to", repository))
    )
    assert command("backup", "key", "list", repository).out.split() == ["new", "recovery"]
    assert "passphrase" in command("backup", "list", repository, code=77).err


def test_mirror_is_recognized_after_all_keys_are_replaced(
    command: CommandRunner, repositories: tuple[Path, Path], new_key: Path, tmp_path: Path
) -> None:
    repository, copy = repositories
    command("backup", "key", "add", repository, "new", "--new-key-file", new_key)
    for name in ("first", "recovery"):
        command("backup", "key", "remove", repository, name, "--yes", "--key-file", new_key)
    command("backup", "import", repository, "--from", copy)
    command("backup", "export", repository, "--to", copy)
    command("backup", "list", copy, "--key-file", new_key)
    command("backup", "import", tmp_path / "empty", "--from", repository)
    command("backup", "list", tmp_path / "empty", "--key-file", new_key)
    command("backup", "init", tmp_path / "other")
    assert (
        str(tmp_path / "other")
        in command("backup", "import", tmp_path / "other", "--from", repository, code=64).err
    )


def test_imported_versions_are_not_pruned_again(
    command: CommandRunner, repositories: tuple[Path, Path]
) -> None:
    repository, copy = repositories
    first, second, third = versions(command, repository)
    command("backup", "prune", repository, first, second, "--yes")
    command("backup", "prune", repository)
    assert versions(command, repository) == [third]
    command("backup", "import", repository, "--from", copy)
    assert versions_to_prune(command, repository) == []
    for _ in range(3):
        command("backup", "prune", repository)
    assert versions(command, repository) == [first, second, third]
    command("backup", "verify", repository, "--read-data")


def test_prune_dry_run_lists_marked_versions(command: CommandRunner, repositories: tuple[Path, Path]) -> None:
    repository, _ = repositories
    first, second, _ = versions(command, repository)
    command("backup", "prune", repository, first, second, "--yes")
    command("backup", "hold", repository, second)
    assert versions_to_prune(command, repository) == [first]
    assert command("backup", "prune", repository, "--dry-run").out.count("`backup hold`") == 1
    command("backup", "prune", repository)
    assert first not in versions(command, repository)
    assert second in versions(command, repository)


def test_import_does_not_restore_a_released_hold(
    command: CommandRunner, repositories: tuple[Path, Path]
) -> None:
    repository, copy = repositories
    first, second, _ = versions(command, repository)
    command("backup", "hold", repository, first, second)
    command("backup", "export", repository, "--to", copy)
    command("backup", "release", repository, first, second)
    command("backup", "prune", repository, second, "--now", "--yes")
    command("backup", "import", repository, "--from", copy)
    command("backup", "prune", repository, first, "--now", "--yes")
    assert second in command("backup", "prune", repository, second, "--now", "--yes", code=65).err
