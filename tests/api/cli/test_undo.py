"""`blockstore undo`, and which commands it covers."""

import os
import re
import sys
from datetime import UTC, datetime

import click
import pytest

import blockstore
from blockstore.ids import MiB
from blockstore.undo import operations
from blockstore_cli.main import root
from tests.support.command_line import command, mentions
from tests.support.store.markers import fill_with, find_marker, new_marker
from tests.unit.repository.test_object_lock_table import list_commands

__all__ = ["command"]

LARGE = os.urandom(2 * MiB + 1)
FILES = {"a": b"a", "sub/b": b"b", "sub/large": LARGE}

UNDOABLE = {
    "put": ["put new/a b:d/a"],
    "rm": ["rm b:d/a b:d/sub/large", "rm -r b:d --yes"],
    "mv": ["mv b:d/a b:d/sub/b", "mv -r b:d b:e", "mv -r b:d/sub b:d"],
    "cp": ["cp new/a b:d/a", "cp b:d/a b:d/sub/b", "cp -r new b:d", "cp -r --delete --yes new b:d"],
    "fs rm": ["fs rm t:/d/a t:/d/sub/large", "fs rm -r t:/d --yes", "rm -r t:/ --yes"],
    "fs cp": ["fs cp new/a t:/d/sub/large", "fs cp --replace new t:/d", "fs cp --delete --yes new t:/d"],
}
FINAL = {
    "It takes a safety snapshot, which stays until it is deleted.": """
        restore, import, fs restore, fs rollback, block rollback, bucket rollback, snapshot rollback,
        backup restore
    """,
    "Keeping a device's old data would double its space.": """
        block write, block discard, block resize
    """,
    "Its purpose is to destroy a volume, its history or a backlog.": """
        bucket delete, fs delete, block delete, erase, snapshot delete, bucket snapshot delete,
        fs snapshot delete, block snapshot delete, backup prune, archive forget, schedule set,
        subscription delete, undo
    """,
    "It gives up data that is damaged or lost already.": """
        node discard-damaged, cluster accept-loss, cluster recover
    """,
    "Expiry has its own undo.": """
        bucket expire, bucket rules
    """,
    "The data is verified at its new location first.": """
        archive create, migrate
    """,
    "The replaced state stays as a held snapshot.": """
        mirror promote, mirror sync
    """,
    "It deletes only data that has no name.": """
        fs check
    """,
    "It replaces local files, which the store does not manage.": """
        get, block read, backup export
    """,
    "It serves clients, whose deletes are final. The web UI's are not.": """
        mount, s3 serve, nbd serve, csi controller, csi mounter, csi node
    """,
}
"""The commands that can destroy data and that `undo` does not cover, by the reason."""
HARMLESS = """
    archive attach, archive check, archive list, archive recall, archive unwatch, archive watch,
    backup drill, backup extend-locks, backup hold, backup import, backup init, backup key add,
    backup key list, backup key remove, backup list, backup rebuild, backup release, backup run,
    backup schedule, backup unschedule, backup verify, bench, block attach, block clone, block create,
    block detach, block diff, block flatten, block list, block set-policy, block show,
    block snapshot create, block snapshot hold, block snapshot list, block snapshot release,
    block snapshot together, bucket clone, bucket create, bucket flatten, bucket legal-hold, bucket list,
    bucket lock, bucket log-deletes, bucket retain, bucket set-policy, bucket set-quota, bucket show,
    bucket snapshot create, bucket snapshot hold, bucket snapshot list, bucket snapshot release,
    bucket snapshot together, bucket versioning, cat, cluster events, cluster init, cluster join,
    cluster mute, cluster readdress, cluster scrub, cluster status, cluster unmute, cluster upgrade-check,
    completion, credential create, credential list, credential recover, credential revoke,
    credential rotate, credential secret, credential set-gateway, credential set-scope, demo, dev, df,
    disk-key change, disk-key create, disk-key init, doctor, du, durability explain, durability show,
    find, fs cat, fs clone, fs create, fs diff, fs du, fs enforce-acls, fs find, fs flatten, fs list,
    fs log, fs log-deletes, fs ls, fs mkdir, fs mv, fs set-policy, fs set-quota, fs show,
    fs snapshot create, fs snapshot hold, fs snapshot list, fs snapshot release, fs snapshot together,
    fs stat, fs upgrade, limit list, limit set, log, ls, mirror add, mirror cancel-demotion, mirror check,
    mirror demote, mirror detach, mirror lost-writes, mirror remove, mirror status, nbd certificates,
    nbd forget, node add-disk, node drain, node keep, node keep-disk, node list, node may-stop, node move,
    node pause, node rejoin, node remove, node remove-disk, node replace, node rotate-key, node set-class,
    node set-machine, node show, node start, peer add, peer list, peer remove, plan apply,
    schedule remove, schedule show, share nfs, share smb, snapshot clone, snapshot create, snapshot diff,
    snapshot hold, snapshot list, snapshot release, snapshot together, stat, subscription create,
    subscription list, umount, watch, webhook add, webhook list, webhook remove, webhook subscribe
"""


@pytest.fixture
def store(tmp_path, monkeypatch, command):
    """A store with `FILES` in `b:d` and `t:/d`, beside a directory `new` with other contents."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("BLOCKSTORE", str(tmp_path / "store"))
    for folder, files in {"old": FILES, "new": {"a": b"new a", "sub/large": LARGE[::-1]}}.items():
        for name, content in files.items():
            (tmp_path / folder / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / folder / name).write_bytes(content)
    with blockstore.open(tmp_path / "store") as store:
        store.create_bucket("b").copy_in("old", "d")
        store.create_file_tree("t").copy_in("old", "/d")
    return lambda: blockstore.open(tmp_path / "store")


def describe(store):
    with store() as opened:
        bucket, tree = opened.bucket("b"), opened.file_tree("t")
        objects = {info.name: (bucket.get(info.name), info.metadata) for info in bucket.list()}
        assert tree.check() == ([], 0)
        return objects | {
            str(path): (
                path.read_bytes(),
                *(getattr(path.stat(), f"st_{each}") for each in ("mode", "mtime_ns", "nlink")),
            )
            for path in tree.path().rglob("*")
            if path.is_file()
        }


def test_every_command_is_undoable_or_listed():
    commands = set(list_commands(root))
    final = [name for names in FINAL.values() for name in re.split(r",\s+", names.strip())]
    harmless = re.split(r",\s+", HARMLESS.strip())
    assert sorted(commands) == sorted([*UNDOABLE, *final, *harmless])
    for words in commands:
        leaf = root
        for word in words.split():
            leaf = leaf.get_command(click.Context(leaf), word)
        assert words in final or (words in UNDOABLE) == any(each.name == "permanent" for each in leaf.params)


@pytest.mark.parametrize("line", [line for lines in UNDOABLE.values() for line in lines])
def test_command_is_undone(store, command, line):
    before, volume = describe(store), "t" if "t:" in line else "b"
    [kept] = command(*line.split(), "--json").lines()[-1]["undoable"]
    assert describe(store) != before
    assert command("undo", volume, "--yes", "--json").json()["commands"] == [kept["id"]]
    assert describe(store) == before
    command("undo", volume, "--yes", code=66)
    assert "undoable" not in command(*line.split(), "--permanent", "--json").lines()[-1]
    command("undo", volume, "--yes", code=66)


def test_rm_says_how_to_undo_and_undo_asks(store, command):
    assert mentions(
        command("rm", "-r", "b:d", "--yes").out, "3 objects", "2.0 MiB", "tomorrow", "blockstore undo b"
    )
    assert mentions(command("undo", "b", code=64).err, "rm -r b:d", "3 items", "--yes")
    assert mentions(command("undo", "b", "--list").out, "rm -r b:d")


def test_later_writes_stay_and_are_named(store, command):
    command("rm", "-r", "b:d", "--yes")
    with store() as opened:
        opened.bucket("b").put("d/a", b"later")
    report = command("undo", "b", "--yes", "--json", code=73).json()
    assert (report["restored"], [each["name"] for each in report["conflicts"]]) == (2, ["d/a"])
    with store() as opened:
        opened.bucket("b").rename("d/a", "moved")
        assert opened.bucket("b").undo().restored == 1
        assert opened.bucket("b").read_many(["d/a", "moved"]) == [b"a", b"later"]


def test_since_reverses_a_series_of_commands_on_the_same_names(store, command):
    command("rm", "b:d/sub/b")
    before, since = describe(store), datetime.now(UTC).isoformat()
    for line in (
        "put new/a b:d/a", "put new/sub/large b:d/a", "mv b:d/a b:x", "rm b:x", "fs cp new/sub/large t:/d/a",
        "fs cp new/a t:/d/a", "fs rm t:/d/sub/large", "fs rm -r t:/d/sub --yes", "fs rm -r t:/d --yes",
    ):  # fmt: skip
        command(*line.split())
    for volume in "bt":
        command("undo", volume, "--since", since, "--yes")
    assert describe(store) == before


def test_chain_of_renames_is_undone(store, command):
    with store() as opened:
        opened.bucket("b").put_many([("a/x", b"outer"), ("a/a/x", b"inner")])
    before = describe(store)
    command("mv", "-r", "b:a", "b:")
    command("undo", "b", "--yes")
    assert describe(store) == before


def test_undo_can_be_undone(store, command):
    command("put", "new/a", "b:d/a")
    command("undo", "b", "--yes")
    [redo] = command("undo", "b", "--list", "--json").lines()
    command("undo", "b", redo["id"], "--yes")
    assert command("cat", "b:d/a").out == "new a"


def test_move_between_buckets_is_undone_in_each(store, command):
    command("bucket", "create", "c")
    command("put", "new/a", "c:a")
    assert [each["volume"] for each in command("mv", "b:d/a", "c:a", "--json").json()["undoable"]] == [
        "b",
        "c",
    ]
    for volume in "bc":
        command("undo", volume, "--yes")
    assert command("cat", "b:d/a", "c:a").out == "anew a"


@pytest.mark.parametrize(
    "line",
    [
        "fs rm t:/d/link",
        "fs rm -r t:/d --yes",
        "fs cp new/a t:/d/link",
        "fs cp --delete --yes new t:/d",
        "fs cp --replace links t:/d",
    ],
)
def test_hard_links_return(store, command, line):
    os.mkdir("links")
    os.link("new/sub/large", "links/a")
    os.link("new/sub/large", "links/link")
    with store() as opened:
        opened.file_tree("t").link("/d/sub/large", "/d/link")
    before = describe(store)
    command(*line.split())
    command("undo", "t", "--yes")
    assert describe(store) == before


def test_replacement_that_differs_only_after_the_first_span_is_undone(store, command):
    before, times = describe(store), os.stat("old/sub/large")
    with open("old/sub/large", "r+b") as file:
        file.seek(MiB + 5)
        file.write(b"changed")
    os.utime("old/sub/large", ns=(times.st_atime_ns, times.st_mtime_ns))
    command("fs", "cp", "--replace", "old", "t:/d")
    assert describe(store) != before
    command("undo", "t", "--yes")
    assert describe(store) == before


def test_final_command_says_so_before_it_asks(store, command):
    assert "undone" not in command("rm", "-r", "b:d", code=64).err
    for volume, line in ("b", "rm -r b:d"), ("t", "fs rm -r t:/d"), ("b", "cp -r --delete new b:d"):
        command("undo", volume, "--disable")
        assert mentions(command(*line.split(), code=64).err, "cannot be undone", "turned off", "--yes")
    assert mentions(
        command("cp", "-r", "--delete", "b:d/sub/", "old", "--force", code=64).err, "cannot be undone"
    )
    assert mentions(command("rm", "b:d/a").out, "cannot be undone")
    command("undo", "b", "--enable")
    assert mentions(command("rm", "b:d/sub/b").out, "blockstore undo b")


def test_versioned_bucket_points_to_its_versions(store, command):
    with store() as opened:
        opened.bucket("b").set_versioning()
    assert "undo" not in command("rm", "b:d/a").out
    assert mentions(command("undo", "b", code=66).err, "restore --deleted")


def test_kept_data_counts_as_reclaimable_and_against_no_quota(store, command):
    with store() as opened:
        opened.bucket("b").set_quota(3 * MiB)
    command("rm", "b:d/sub/large")
    [usage] = command("df", "--json").json()["estimated_usage"]
    assert usage["reclaimable_bytes"] >= len(LARGE)
    assert usage["retained_bytes"] == 0
    command("put", "new/sub/large", "b:other")
    assert mentions(command("undo", "b", "--yes", code=blockstore.QuotaExceeded.exit_code).err, "quota")
    command("rm", "b:other", "--permanent")
    command("undo", "b", "--yes")


def test_emptied_bucket_counts_as_empty(store, command):
    command("rm", "-r", "b:", "--yes")
    with store() as opened:
        assert opened.bucket("b").snapshots() == []
        opened.bucket("b").set_lock()
        opened.delete_bucket("b")


def test_erase_asks_before_it_discards(store, command, tmp_path):
    marker = new_marker()
    with store() as opened:
        opened.bucket("b").put(marker, fill_with(marker, 1_000))
    command("rm", f"b:{marker}")
    with store() as opened, pytest.raises(blockstore.ErasureIncomplete) as caught:
        opened.erase("b")
    assert [each.kind for each in caught.value.result.obstacles] == ["undo"]
    assert mentions(command("erase", "b", code=64).err, "1 command", "--yes")
    command("erase", "b", "--yes")
    assert not find_marker(tmp_path / "store", marker)


@pytest.mark.parametrize(
    "lines",
    [
        ["rm b:big", "undo b --discard --yes"],
        ["snapshot create b@s", "rm b:big --permanent", "snapshot delete b@s --yes"],
    ],
)
def test_short_lived_process_frees_space(store, command, tmp_path, lines):
    def measure():
        return sum(path.stat().st_blocks * 512 for path in (tmp_path / "store").rglob("*"))

    with store() as opened:
        opened.bucket("b").put("big", LARGE * 20)
    before = measure()
    for line in lines:
        command(*line.split())
    assert measure() < before - 30 * MiB


@pytest.mark.parametrize(("words", "top"), [("cp -r", "b:d"), ("fs cp", "t:/d")])
def test_delete_spares_the_folder_that_is_named_like_the_source(store, command, words, top):
    before = describe(store)
    for source, option in ("old/sub", "--yes"), ("old/sub/", "--yes"), ("old/sub", "--dry-run"):
        assert mentions(
            command(*words.split(), "--delete", option, source, top, code=64).err, "sub", "--force"
        )
    assert describe(store) == before
    command(*words.split(), "--delete", "--yes", "--force", "old/sub", top)
    assert not any("sub/" in name for name in describe(store) if name.startswith("d/") == (top == "b:d"))


@pytest.mark.parametrize(("words", "top"), [("cp -r", "b:fresh"), ("fs cp", "t:/fresh")])
def test_dry_run_fails_like_the_copy_if_a_source_is_missing(store, command, words, top):
    for option in ("--dry-run", "--yes"):
        assert "missing" in command(*words.split(), "--delete", option, "missing", "old", top, code=64).err


def test_block_write_asks_only_at_a_terminal_and_over_data(store, command, monkeypatch):
    command("block", "create", "vm", "8M")
    command("block", "write", "vm", "old/a")
    command("block", "write", "vm", "old/a")
    monkeypatch.setattr(sys.stdin, "isatty", lambda: True, raising=False)
    monkeypatch.setattr(click, "confirm", lambda *arguments, **options: False)
    command("block", "write", "vm", "new/a", "--offset", "4M")
    command("block", "write", "vm", "new/a", code=1)
    with store() as opened:
        assert opened.block_device("vm").read(0, 2) == b"a\0"
    command("block", "write", "vm", "new/a", "--yes")


@pytest.mark.parametrize(
    ("name", "replace", "move"), [("b", "put new/a b:d/a", "mv"), ("t", "fs cp new/a t:d/a", "fs mv")]
)
def test_advice_for_a_changed_replacement_works(store, command, name, replace, move):
    command(*replace.split())
    command(*replace.replace("new/a", "old/sub/b").split(), "--permanent")
    [advice] = re.findall(r"run `blockstore (.*?)`", command("undo", name, "--yes", code=73).err)
    command(*move.split(), f"{name}:d/a", f"{name}:d/moved")
    assert "deleted or moved" in command(*advice.split()[:-1], "--yes", code=73).out
    assert "d/a`" in command(*advice.split(), "--yes").out
    cat = ["fs", "cat"] if name == "t" else ["cat"]
    assert [command(*cat, f"{name}:d/{each}").out for each in ("a", "moved")] == ["a", "b"]


def test_files_whose_directory_is_gone_return_to_a_private_one(store, command):
    command("fs", "rm", "-r", "t:/d/sub", "t:/d/a", "--yes")
    with store() as opened:
        tree = opened.file_tree("t")
        tree.rmdir("/d")
        with pytest.raises(blockstore.UndoIncomplete):
            tree.undo()
        assert tree.scandir("/") == []
        assert tree.undo(even_deleted=True).restored == 4
        [folder] = tree.scandir("/")
        assert folder.stat().st_mode & 0o777 == 0o700
        assert {name: tree.read(f"{folder.path}/{name}") for name in FILES} == FILES
        assert tree.check() == ([], 0)


@pytest.mark.parametrize(
    "line", ["put new/a b:d/a", "cp new/a b:d/a", "mv b:d/a b:d/sub/b", "fs cp new/a t:/d/a"]
)
def test_final_replacement_says_so(store, command, line):
    command("undo", line.split()[-1][0], "--disable")
    assert mentions(command(*line.split()).out, "cannot be undone", "turned off")


def test_hint_names_the_store_that_was_given(store, command):
    assert "blockstore --store ./store undo b" in command("rm", "b:d/a", "--store", "./store").out


def test_undo_succeeds_if_an_interrupted_one_finishes_first(store, command, monkeypatch):
    try_finish = operations._try_finish

    async def finish_twice(*arguments):
        assert await try_finish(*arguments)
        return await try_finish(*arguments)

    monkeypatch.setattr(operations, "_try_finish", finish_twice)
    command("rm", "b:d/a")
    assert mentions(command("undo", "b", "--yes").out, "Restored 1 item")
