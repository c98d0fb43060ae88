"""The commands that accept several kinds of volume: `snapshot`, `ls --all`, `stat` and `find`."""

from __future__ import annotations

import re
import shlex
import stat

import pytest

from blockstore.ids import MiB
from tests.support.command_line import command
from tests.support.embedded_store import directory, select_store, store

__all__ = ["command", "directory", "select_store", "store"]

pytestmark = pytest.mark.usefixtures("store")

FIELDS = {"bucket": "bucket", "fs": "tree", "block": "device"}


def create(command, noun: str, name: str) -> str:
    command(noun, "create", name, *(["1M"] if noun == "block" else []))
    return name


def snapshot_names(command, target: str) -> list[str]:
    return [entry["name"] for entry in command("snapshot", "list", target, "--json").json()["snapshots"]]


@pytest.mark.parametrize("noun", FIELDS)
def test_snapshot_life_cycle(command, noun) -> None:
    name, other = create(command, noun, f"life-{noun}"), create(command, noun, f"other-{noun}")
    assert command("snapshot", "create", f"{name}@a", "--json").json()[FIELDS[noun]] == name
    command("snapshot", "create", f"{name}@b")
    command("snapshot", "together", f"{name}@c", f"{other}@c")
    command("snapshot", "together", f"{name}@d", f"{other}@d")
    assert snapshot_names(command, name) == ["a", "b", "c", "d"]
    assert snapshot_names(command, f"{name}@b") == ["b"]
    assert command("snapshot", "list", name).out == command(noun, "snapshot", "list", name).out
    command("snapshot", "hold", f"{name}@a")
    deletion = ("snapshot", "delete", f"{other}@c", f"{name}@a", f"{name}@d", "--yes")
    command(*deletion, code=65)
    assert snapshot_names(command, other) == ["c", "d"]
    command("snapshot", "release", f"{name}@a")
    command(*deletion)
    assert (snapshot_names(command, name), snapshot_names(command, other)) == (["b", "c"], ["d"])


@pytest.mark.parametrize("noun", FIELDS)
def test_diff_rollback_and_undo(command, noun, tmp_path) -> None:
    name, file = create(command, noun, f"undo-{noun}"), tmp_path / "file"
    write, read = ("cp", file, f"{name}:/x"), ("cat", f"{name}:/x")
    if noun == "block":
        write, read = ("block", "write", name, file), ("block", "read", name, "-", "--length", "3")
    for text in ("old", "new"):
        file.write_text(text)
        command(*write, *(["--replace"] if noun == "fs" else []))
        command("snapshot", "create", f"{name}@{text}")
    for until in ([], [f"{name}@new"]):
        *changes, _ = command("snapshot", "diff", f"{name}@old", *until, "--json").lines()
        assert [entry["change"] for entry in changes] == ["written" if noun == "block" else "changed"]
    undo = command("snapshot", "rollback", f"{name}@old", "--yes", "--json").json()["undo"]
    assert command(*read).out == "old"
    command(*shlex.split(undo)[1:], "--yes")
    assert command(*read).out == "new"


@pytest.mark.parametrize(
    ("line", "code"),
    [
        ("snapshot create b", 64),
        ("snapshot create b@", 64),
        ("snapshot create b x", 64),
        ("snapshot create b@x t@x", 64),
        ("snapshot create none@x", 66),
        ("snapshot together b@x t@x", 64),
        ("snapshot together b@x b@y", 64),
        ("snapshot together b t@x", 64),
        ("snapshot together x b", 64),
        ("snapshot delete b s --yes", 64),
        ("snapshot delete b --yes", 64),
        ("snapshot delete b@s t --yes", 64),
        ("snapshot delete b@s:file --yes", 64),
        ("snapshot delete b@s t@none --yes", 66),
        ("fs snapshot delete b@s --yes", 64),
        ("snapshot list b@none", 66),
        ("snapshot list t --space", 64),
        ("snapshot rollback t@s --force --yes", 64),
        ("snapshot diff t@s b@s", 64),
        ("find b:none", 66),
        ("find t:/none", 66),
        ("find b/folder", 64),
        ("stat t:/none", 66),
    ],
)
def test_refused_command_changes_no_snapshot(command, store, line, code) -> None:
    store.create_bucket("b", exist_ok=True).snapshot("s", exist_ok=True)
    store.create_file_tree("t", exist_ok=True).snapshot("s", exist_ok=True)
    command(*line.split(), code=code)
    assert snapshot_names(command, "b") == snapshot_names(command, "t") == ["s"]


@pytest.mark.parametrize("noun", FIELDS)
def test_help_lists_aliases(command, noun) -> None:
    listed = set(re.findall(r"^  (\w+)  ", command(noun, "--help").out, re.MULTILINE))
    own = {"bucket": set(), "block": {"diff"}, "fs": {"diff", "find", "stat"}}[noun]
    assert listed >= {"snapshot", "clone", "rollback", *own}
    assert f"`blockstore {noun} rollback`" in command("rollback", code=64).err


def test_ls_all_lists_every_kind(command, store) -> None:
    store.create_file_tree("all-1").mkdir("/.hidden")
    store.create_block_device("all-2", MiB)
    store.create_bucket("all-3").put("x", b"")
    volumes = command("ls", "--all", "--json").json()["volumes"]
    assert [entry["kind"] for entry in volumes if entry["name"].startswith("all-")] == [
        "tree",
        "block",
        "bucket",
    ]
    rows = command("ls", "-a").out.splitlines()[1:]
    assert [row.split()[0] for row in rows] == [entry["name"] for entry in volumes]
    for target in ("all-1:/", "all-3"):
        assert command("ls", "-la", target).out == command("ls", "-l", target).out != ""


def test_archived_tree_is_listed_and_reported_as_archived(command, store, tmp_path) -> None:
    store.create_file_tree("cold")
    key = tmp_path / "key"
    key.write_text("a long enough passphrase")
    key.chmod(0o600)
    command("backup", "init", tmp_path / "vault", "--key-file", key)
    command("archive", "create", "cold", tmp_path / "vault", "--key-file", key, "--yes")
    volumes = command("ls", "--all", "--json").json()["volumes"]
    assert [(entry["name"], entry["kind"]) for entry in volumes if entry["archived"]] == [("cold", "tree")]
    assert "volume 'cold' is archived" in command("snapshot", "list", "cold", code=66).err


def test_stat_shows_files_directories_and_dangling_links(command, store, tmp_path) -> None:
    tree = store.create_file_tree("stats")
    (tmp_path / "a").write_text("hello")
    command("cp", tmp_path / "a", "stats:/a")
    inode = tree.snapshot("s").stat("/a").st_ino
    tree.unlink("/a")
    tree.symlink("nowhere", "/link")
    file, root, link = command("stat", "stats@s:/a", "stats:/", "stats:/link", "--json").lines()
    assert (file["name"], file["size"], file["inode"]) == ("/a", 5, inode)
    assert stat.S_ISDIR(root["mode"])
    assert link["target"] == "nowhere"
    assert "nowhere" in command("stat", "stats:/link").out
    assert command("find", "stats@s").out == "/a\n"


@pytest.mark.parametrize(
    ("line", "names"),
    [
        ("search", "a/ a/b/ a/b/x.jpg a/empty/ a/y.txt ab.jpg"),
        ("search@s:a --type f", "a/b/x.jpg a/y.txt"),
        ("search:a/ --type d", "a/b/ a/empty/"),
        ("search --name a*", "a/ ab.jpg"),
        ("search --newer 2001-01-01", "a/b/x.jpg a/y.txt ab.jpg"),
        ("search --newer 2999-01-01", ""),
        ("search:a/empty", ""),
    ],
)
def test_find_in_a_bucket(command, store, line, names) -> None:
    bucket = store.create_bucket("search", exist_ok=True)
    for name in ("a/b/x.jpg", "a/empty/", "a/y.txt", "ab.jpg"):
        bucket.put(name, b"")
    bucket.snapshot("s", exist_ok=True)
    assert command("find", *line.split()).out.split() == names.split()
