"""Restores that replace local files, select a version with `@`, or leave too little redundancy."""

from __future__ import annotations

import io
import os
import shlex
import sys
from functools import partial

import pytest

import blockstore
from blockstore.backup.restore.directory import DirectoryRestore
from blockstore.daemon.local_cluster import LocalCluster
from blockstore_cli.dev import wait_until_settled
from tests.integration.processes.test_confirmations import Terminal
from tests.support.command_line import command

__all__ = ["command"]


@pytest.fixture(autouse=True)
def repository(command, tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("BLOCKSTORE_BACKUP_PASSPHRASE", "correct horse")
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    with blockstore.open("old") as store:
        store.create_bucket("b").put("x", b"first")
        store.create_block_device("vm", 4_096).write(0, b"first")
        store.create_file_tree("t")
        command("backup", "init", "./repo")
        command("backup", "run", "./repo", "--store", "old")


def test_replacing_local_files_needs_a_confirmation(command, tmp_path, monkeypatch):
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    for source, target, name in (("b:", "out", "out/x"), ("vm:", "vm.img", "vm.img")):
        line, path = ("backup", "restore", "./repo", source, target), tmp_path / name
        monkeypatch.setattr(sys, "stdin", Terminal(""))
        assert name not in command(*line).err
        for stdin, options, code, content in (
            (Terminal("n\n"), (), 1, b"local"),
            (Terminal(""), ("--dry-run",), 0, b"local"),
            (Terminal("y\n"), (), 0, b"first"),
            (Terminal(""), ("--yes",), 0, b"first"),
            (io.StringIO(), (), 64, b"local"),
            (io.StringIO(), ("--yes",), 0, b"first"),
        ):
            path.write_bytes(b"local")
            monkeypatch.setattr(sys, "stdin", stdin)
            assert name in command(*line, *options, code=code).err
            assert path.read_bytes()[:5] == content
    monkeypatch.setattr(sys, "stdin", Terminal(""))
    assert "out/x" not in command("backup", "restore", "./repo", "b:", "out").err


def test_file_that_appears_during_a_restore_is_kept(command, tmp_path, monkeypatch):
    def create_then_run(job, on_replacing):
        (tmp_path / "x").write_bytes(b"local")
        run(job, on_replacing)

    run = DirectoryRestore.run
    monkeypatch.setattr(DirectoryRestore, "run", create_then_run)
    assert "--yes" in command("backup", "restore", "./repo", "b:", ".", code=64).err
    assert (tmp_path / "x").read_bytes() == b"local"


def test_only_a_restore_makes_new_files_private(command, tmp_path, request):
    request.addfinalizer(partial(os.umask, os.umask(0o022)))
    with blockstore.open("old") as store:
        store.bucket("b").put("d/y", b"y")
    command("backup", "run", "./repo", "--store", "old")
    command("backup", "restore", "./repo", "b:", "out")
    command("backup", "restore", "./repo", "vm:", "vm.img")
    command("cp", "-r", "b:", "copy", "--store", "old")
    modes = {
        "out": 0o700,
        "out/d": 0o700,
        "out/d/y": 0o600,
        "vm.img": 0o600,
        "copy/d": 0o755,
        "copy/x": 0o644,
    }
    assert {name: os.stat(name).st_mode & 0o777 for name in modes} == modes
    (tmp_path / "out/x").write_bytes(b"shared")
    os.chmod("out/x", 0o664)
    command("backup", "restore", "./repo", "b:", "out", "--yes")
    assert os.stat("out/x").st_mode & 0o777 == 0o664


def test_version_in_the_address_is_used(command) -> None:
    rebuilt = command("backup", "rebuild", "./repo", "--store", "new", "--json").lines()[-1]
    assert rebuilt["low_redundancy"] == []
    first = rebuilt["versions"]["b"]
    with blockstore.open("new") as store:
        store.bucket("b").put("x", b"second")
        command("backup", "run", "./repo", "--store", "new")
    line = ("backup", "restore", "./repo")
    assert command(*line, "b:x", "-").out == "second"
    assert command(*line, f"b@{first}:x", "-").out == "first"
    command(*line, "b@typo:x", "-", code=66)
    command("backup", "list", "./repo", "b@typo:", code=66)
    command(*line, f"b@{first}:x", "-", "--at", "2099-01-01", code=64)
    command(*line, "b@2099-01-01 18:30:x", "-", code=64)


def test_rebuild_prints_commands_that_restore_the_default_redundancy(command, tmp_path) -> None:
    with LocalCluster.create(tmp_path / "cluster", 3) as cluster:
        wait_until_settled(cluster)
        where = ["--store", cluster.location, "--credentials", cluster.credentials]
        output = command("backup", "rebuild", "./repo", "--json", *where)
        for entry in output.lines()[-1]["low_redundancy"]:
            assert entry["command"] in output.err
            command(*shlex.split(entry["command"])[1:], "--no-wait")
        with blockstore.connect(cluster.location, credentials=cluster.credentials) as store:
            default = store.create_bucket("fresh").policy
            assert [view.policy for view in store.status().volumes] == [default] * 4
        again = command("backup", "rebuild", "./repo", "--json", "--yes", *where)
        assert again.lines()[-1]["low_redundancy"] == []
