"""`blockstore fs` on an embedded store."""

from __future__ import annotations

import os
import re
import shlex
import time
from pathlib import Path

import pytest

import blockstore
from blockstore.errors import InvalidRequest, Unavailable
from blockstore.gateway.fuse.mount_options import parse_flags
from blockstore_cli.mount_helper import translate_arguments
from tests.integration.trees.test_blocks import older_tree
from tests.support.command_line import CommandRunner, command
from tests.support.embedded_store import directory, select_store, store
from tests.support.paths import ROOT

__all__ = ["command", "directory", "select_store", "store"]


def test_directory_is_copied_in_and_recovered_from_a_snapshot(command: CommandRunner, tmp_path: Path) -> None:
    local_path = tmp_path / "here"
    (local_path / "docs").mkdir(parents=True)
    (local_path / "docs" / "a b.txt").write_text("hello\n")
    (local_path / "link").symlink_to("docs")
    command("fs", "create", "home")
    assert command("fs", "cp", local_path, "home:/in", "--json").json() == {"names": 3, "bytes": 10}
    assert command("fs", "cat", "home:/in/link/a b.txt").out == "hello\n"
    command("fs", "snapshot", "create", "home@monday")
    assert " -r " in command("fs", "rm", "home:/in", code=64).err
    assert "--yes" in command("fs", "rm", "-r", "home:/in", code=64).err
    command("fs", "rm", "-r", "home:/in", "--yes")
    assert "'/in'" in command("fs", "ls", "home:/in", code=66).err
    [now, earlier] = command("fs", "log", "home:/in/docs/a b.txt", "--json").json()["versions"]
    assert (now["size"], now["current"], earlier["size"], earlier["last_snapshot"]) == (
        None,
        True,
        6,
        "monday",
    )
    assert "@monday" in command("fs", "log", "home:/in/docs/a b.txt").out
    assert "'/never'" in command("fs", "log", "home:/never", code=66).err
    assert "TREE:/PATH" in command("fs", "log", "home@monday:/in", code=64).err
    command("fs", "cp", "home@monday:/in", tmp_path / "back")
    assert (tmp_path / "back" / "link" / "a b.txt").read_text() == "hello\n"
    assert "[Read-only" not in command("fs", "mkdir", "home@monday:/x", code=77).err
    command("fs", "mkdir", "home:/a/b")
    command("fs", "mv", "home:/a/b", "home:/c")
    assert "already" in command("fs", "mv", "home:/a", "home:/c", code=73).err
    assert [line.split()[-1] for line in command("fs", "ls", "home:/").out.splitlines()] == ["a", "c"]
    assert command("fs", "show", "home", "--json").json()["snapshots"] == ["monday"]
    command("fs", "snapshot", "delete", "home@monday", "--yes")
    assert "--yes" in command("fs", "delete", "home", code=64).err
    command("fs", "delete", "home", "--yes")
    assert command("fs", "list", "--json").json() == {"trees": []}


def test_half_created_tree_can_be_recreated_or_deleted(
    command: CommandRunner, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(*_: object) -> bool:
        raise Unavailable("the power failed")

    with monkeypatch.context() as patched:
        patched.setattr("blockstore.trees.namespace.make_root", fail)
        for name in ("one", "other"):
            command("fs", "create", name, code=75)
    assert "interrupted" in command("fs", "show", "one", code=64).err
    command("fs", "create", "one")
    assert command("fs", "show", "one", "--json").json()["entries"] == 0
    assert "file tree 'one'" in command("fs", "create", "one", code=73).err
    assert "file tree 'other'" in command("fs", "delete", "other", code=64).err
    command("fs", "delete", "other", "--yes")
    assert [entry["name"] for entry in command("fs", "list", "--json").json()["trees"]] == ["one"]
    assert "file tree 'other'" in command("fs", "delete", "other", "--yes", code=66).err


def test_an_older_tree_is_upgraded(command: CommandRunner, store: blockstore.Store) -> None:
    older_tree(store, "old").write("/f", b"1")
    assert command("fs", "show", "old", "--json").json()["may_upgrade"] is True
    assert command("fs", "upgrade", "old", "--json").json() == {"name": "old", "upgraded": True}
    assert command("fs", "upgrade", "old", "--yes", "--json").json()["upgraded"] is False
    assert command("fs", "show", "old", "--json").json()["may_upgrade"] is False
    assert command("fs", "cat", "old:/f").out == "1"


def test_fs_commands_refuse_a_bucket(command: CommandRunner) -> None:
    command("bucket", "create", "plain")
    assert "plain" in command("fs", "ls", "plain:/", code=64).err
    assert "TREE:/PATH" in command("fs", "ls", "plain", code=64).err


def test_cp_and_mv_into_a_directory_keep_the_name(command: CommandRunner, tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_text("1")
    (tmp_path / "back").mkdir()
    command("fs", "create", "home")
    command("fs", "mkdir", "home:/docs")
    command("fs", "cp", tmp_path / "a.txt", "home:/docs")
    command("fs", "cp", "home:/docs/a.txt", tmp_path / "back")
    assert (tmp_path / "back" / "a.txt").read_text() == "1"
    command("fs", "mkdir", "home:/new")
    command("fs", "mv", "home:/docs/a.txt", "home:/new/")
    command("fs", "mv", "home:/new", "home:/docs/")
    assert command("fs", "cat", "home:/docs/new/a.txt").out == "1"
    for line in (("cp", tmp_path / "a.txt"), ("mv", "home:/docs/new/a.txt")):
        assert "'/none/'" in command("fs", *line, "home:/none/", code=66).err
    assert command("fs", "cp", "home:/", tmp_path / "all", "--json").json() == {"names": 3, "bytes": 1}


def test_failed_copy_leaves_the_target_unchanged(command: CommandRunner, tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_text("1")
    command("fs", "create", "copies")
    command("fs", "cp", tmp_path / "a.txt", "copies:/a.txt")
    for target in ("copies:/a.txt", "copies:/new.txt"):
        command("fs", "cp", "/proc/self/mem", target, code=64)  # it opens, and cannot be read
    assert command("fs", "cat", "copies:/a.txt").out == "1"
    assert [line.split()[-1] for line in command("fs", "ls", "copies:/").out.splitlines()] == ["a.txt"]
    (tmp_path / "a.txt").write_text("2")
    command("fs", "cp", tmp_path / "a.txt", "copies:/a.txt")
    assert command("fs", "cat", "copies:/a.txt").out == "2"
    for _ in range(2):
        command("fs", "mkdir", "copies:/there/already")


def test_error_names_the_missing_directory(command: CommandRunner, tmp_path: Path) -> None:
    (tmp_path / "a").write_text("1")
    command("fs", "create", "nowhere")
    command("fs", "cp", tmp_path / "a", "nowhere:/a")
    assert "'/none'." in command("fs", "cp", tmp_path / "a", "nowhere:/none/a", code=66).err
    assert f"'{tmp_path}/none'." in command("fs", "cp", "nowhere:/a", tmp_path / "none" / "a", code=66).err
    assert "a/b: Not a directory" in command("fs", "cp", "nowhere:/a", tmp_path / "a" / "b", code=64).err


def test_diff_and_rollback(command: CommandRunner, tmp_path: Path) -> None:
    command("fs", "create", "house")
    for name in ("a", "b"):
        (tmp_path / name).write_text(name)
    command("fs", "mkdir", "house:/docs")
    command("fs", "cp", tmp_path / "a", "house:/docs")
    command("fs", "snapshot", "create", "house@monday")
    assert set(command("fs", "diff", "house@monday", "--json").json().values()) == {0}
    command("fs", "cp", tmp_path / "b", "house:/docs")
    command("fs", "mv", "house:/docs/a", "house:/c")
    assert command("fs", "diff", "house@monday").out.splitlines()[:2] == [
        "> /c  was /docs/a",
        "+ /docs/b",
    ]
    as_of_now = f"house@{time.strftime('%Y-%m-%d %H:%M:%S')}"
    assert command("fs", "diff", as_of_now).out == command("fs", "diff", "house@monday").out
    assert "a" in command("fs", "ls", f"{as_of_now}:/docs").out
    command("fs", "mv", "house:/c", "house:/d")
    command("restore", "house:/docs/a", "--at", "monday")
    assert command("fs", "cat", "house:/docs/a").out == "a"
    command("rm", "house:/docs/a")
    command("fs", "mv", "house:/d", "house:/c")
    assert "snapshot of file tree 'house'" in command("fs", "diff", "house@yesterday", code=66).err
    assert "'lunch'" in command("fs", "diff", "house@lunch", code=64).err
    assert "TREE@SNAPSHOT" in command("fs", "diff", "house:/", code=64).err
    assert "--yes" in command("fs", "rollback", "house@monday", code=64).err
    undo = command("fs", "rollback", "house@monday", "--yes", "--json").json()["undo"]
    assert command("fs", "find", "house:/").out.splitlines() == ["/docs", "/docs/a"]
    command(*undo.split()[1:], "--yes")
    assert command("find", "house:/", "--type", "f").out.splitlines() == ["/c", "/docs/b"]
    assert command("find", "house:/", "--name", "*b", "--newer", "2020-01-01").out.splitlines() == ["/docs/b"]
    assert "'some day'" in command("find", "house:/", "--newer", "some day", code=64).err
    assert "removed" in command("fs", "rollback", "house@monday", "--yes").out


def test_restore_with_replace_can_be_undone(command: CommandRunner, tmp_path: Path) -> None:
    command("fs", "create", "over")
    for content in ("then", "now"):
        (tmp_path / "a").write_text(content)
        command("fs", "cp", tmp_path / "a", "over:/a")
        command("fs", "snapshot", "create", f"over@{content}")
    assert "--replace" in command("fs", "restore", "over@then:/a", code=73).err
    assert "--yes" in command("fs", "restore", "--replace", "over@then:/a", code=64).err
    undo = command("fs", "restore", "--replace", "over@then:/a", "--yes", "--json").json()["undo"]
    assert command("fs", "cat", "over:/a").out == "then"
    command(*shlex.split(undo)[1:], "--yes")
    assert command("fs", "cat", "over:/a").out == "now"
    assert "undo" not in command("fs", "restore", "--replace", "over@then:/a", "over:/b", "--json").json()


def test_the_store_is_opened_once(command: CommandRunner, monkeypatch: pytest.MonkeyPatch) -> None:
    command("fs", "create", "once")
    opened = []
    real = blockstore.open
    monkeypatch.setattr(
        blockstore, "open", lambda *a, **named: opened.append(real(*a, **named)) or opened[-1]
    )
    command("ls", "once:/")
    command("ls", "once:/", "--nonsense", code=64)
    assert len(opened) == 2
    for opened_store in opened:
        with pytest.raises(InvalidRequest, match="closed"):
            opened_store.file_trees()


def test_object_commands_work_on_trees(command: CommandRunner, tmp_path: Path) -> None:
    """`hall` is a tree, `photos` a bucket with an object that begins with a slash."""
    (tmp_path / "a.txt").write_text("12345")
    command("fs", "create", "hall")
    command("bucket", "create", "photos")
    command("put", tmp_path / "a.txt", "photos:/a.txt")
    command("cp", "-r", tmp_path / "a.txt", "hall:/a.txt")
    assert command("cat", "hall:/a.txt").out == command("cat", "photos:/a.txt").out == "12345"
    assert command("ls", "photos:/").out.strip() == "/a.txt"
    assert command("ls", "-l", "hall:/").out.startswith("-rw")
    assert command("du", "-s", "hall:/", "--json").json() == {"name": "hall:/", "names": 1, "bytes": 5}
    command("fs", "snapshot", "create", "hall@monday")
    command("mv", "hall:/a.txt", "hall:/b.txt")
    command("rm", "hall:/b.txt")
    assert "@monday" in command("log", "hall:/a.txt").out
    command("restore", "hall@monday:/a.txt")
    assert command("cat", "hall:/a.txt").out == "12345"
    assert "--at" in command("restore", "photos:/a.txt", code=64).err


def test_one_file_keeps_its_mode_and_time_and_may_have_a_colon(
    command: CommandRunner, tmp_path: Path
) -> None:
    local_path = tmp_path / "12:30.txt"
    local_path.write_text("1")
    local_path.chmod(0o600)
    os.utime(local_path, (1e9, 1e9))
    command("fs", "create", "clock")
    command("fs", "cp", local_path, "clock:/a")
    command("fs", "cp", "clock:/a", tmp_path / "back")
    stats = (tmp_path / "back").stat()
    assert (stats.st_mode & 0o777, stats.st_mtime) == (0o600, 1e9)


def test_documented_mounts_wait_for_the_network() -> None:
    """Without `_netdev`, systemd breaks the ordering cycle by dropping units that the boot needs."""
    page = (ROOT / "docs" / "guides" / "mounts.md").read_text()
    fstab, unit = re.findall(r"^(?:home +/mnt/home +blockstore +|Options=)(\S+)", page, re.MULTILINE)
    for options in (fstab, unit):
        assert "_netdev" in options.split(",")
        assert "--options" not in translate_arguments(["home", "/mnt", "-o", options]), (
            "all options are recognized"
        )


def test_misspelled_mount_option_is_refused(tmp_path: Path) -> None:
    message = translate_arguments(["home", str(tmp_path), "-o", "nofail,noexce"])
    assert message[-2:] == ["--options", "noexce"]
    with pytest.raises(InvalidRequest, match="'noexec'"):
        parse_flags(["noexce"])
    assert translate_arguments(["home", str(tmp_path), "-s", "-o", "nofail,noexce"])[-1] == "--background", (
        "sloppily"
    )
    assert translate_arguments(["home", str(tmp_path), "-f", "-o", "noexec"]) == [], "it mounts nothing"


def test_stored_by_fsync_is_an_fstab_option() -> None:
    assert translate_arguments(["home", "/mnt", "-o", "stored_by_fsync"])[-1] == "--stored-by-fsync"


def test_mount_takes_several_hosts_from_fstab() -> None:
    message = translate_arguments(["home", "/mnt", "-o", "rw,store=tcp://a:1,b:2,alone,_netdev"])
    assert message == ["mount", "home", "/mnt", "--background", "--store", "tcp://a:1,b:2", "--alone"]
