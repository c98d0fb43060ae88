"""A tree of format 1 is converted by its first write, wherever its old state reappears."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest
import trio

import blockstore
from blockstore import aio
from blockstore.ids import MiB
from blockstore.mirroring.volumes.pair_driver import force_promote
from tests.api.mirroring.test_switching import mirror
from tests.support.backup.fixtures import SECRET
from tests.support.command_line import command
from tests.support.mounts.fixtures import mount, namespace
from tests.support.patches import patch_outside_stores
from tests.support.processes.release import released

__all__ = ["command", "mount", "namespace"]

OLD = b"1" * 3 * MiB
NEW = OLD[: 2 * MiB] + b"2" + OLD[2 * MiB + 1 :]
WRITE_OLD_TREE = f"""
import sys, blockstore
with blockstore.open(sys.argv[1]) as store:
    tree = store.create_file_tree("a")
    tree.write("/f", b"1" * {len(OLD)})
    tree.snapshot("before")
"""


@pytest.fixture
def store(tmp_path):
    subprocess.run(
        [*released("199d93c"), sys.executable, "-c", WRITE_OLD_TREE, tmp_path / "store"], check=True
    )
    with blockstore.open(tmp_path / "store") as opened:
        yield opened


def check_first_write(tree):
    assert tree.read("/f") == OLD
    with tree.open("/f", "r+b", 0) as file:
        file.seek(2 * MiB)
        file.write(b"2")
    assert (tree.read("/f") == NEW, tree.upgrade(), tree.check()) == (True, False, ([], 0))


def test_reading_converts_nothing(store):
    tree = store.file_tree("a")
    assert (tree.read("/f") == OLD, tree.upgrade(), tree.upgrade()) == (True, True, False)


def test_tree_and_its_clone_and_its_rollback_are_converted(store):
    tree = store.file_tree("a")
    check_first_write(tree)
    check_first_write(tree.clone("before", "clone"))
    tree.rollback("before")
    check_first_write(tree)
    assert tree.at("before").read("/f") == OLD


def test_promoted_mirror_is_converted(store, tmp_path):
    async def promote():
        async with aio.open(tmp_path / "store") as opened:
            await force_promote((await mirror(opened, "tree"))[1])

    trio.run(promote)
    check_first_write(store.file_tree("b"))


def test_rebuilt_tree_is_converted(store, command, tmp_path, monkeypatch):
    monkeypatch.setenv("BLOCKSTORE_BACKUP_PASSPHRASE", SECRET)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    patch_outside_stores(monkeypatch, os, "nice", lambda _: 0)
    for name, verb in (("store", "init"), ("store", "run"), ("new", "rebuild")):
        command("--store", tmp_path / name, "backup", verb, tmp_path / "repository")
    with blockstore.open(tmp_path / "new") as rebuilt:
        check_first_write(rebuilt.file_tree("a"))


@pytest.mark.parametrize("options", [(), ("--alone",)])
def test_mount_converts_the_tree_beside_its_pending_changes(store, mount, tmp_path, options):
    mounted = mount(str(tmp_path / "store"), "a", *options)
    mounted.directory.chmod(0o750)
    (mounted.directory / "pending").mkdir()
    with open(mounted.directory / "f", "r+b", 0) as file:
        os.pwrite(file.fileno(), b"2", 2 * MiB)
    mounted.directory.chmod(0o700)
    assert mounted.end() == 0
    tree = store.file_tree("a")
    assert (tree.read("/f") == NEW, tree.upgrade(), tree.check()) == (True, False, ([], 0))
    assert (sorted(tree.listdir("/")), tree.stat("/").st_mode & 0o777) == (["f", "pending"], 0o700)
