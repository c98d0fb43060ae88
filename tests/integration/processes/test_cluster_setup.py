"""`cluster init`, `cluster join` and `node start`, and their input validation."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

import blockstore
from blockstore.daemon.local_cluster import LocalCluster, find_free_ports
from blockstore.daemon.setup import setup
from blockstore_cli import main
from blockstore_cli.dev import wait_until_settled
from tests.support.waiting import LIMIT_SECONDS


def refused(capsys: pytest.CaptureFixture[str], code: int, *arguments: str | Path) -> str:
    """Run a command that must fail with `code`, and return its stderr."""
    assert main.run([str(argument) for argument in arguments]) == code, capsys.readouterr().err
    output = capsys.readouterr()
    assert output.out == ""
    assert "Traceback" not in output.err
    return output.err


def init(capsys: pytest.CaptureFixture[str], directory: Path, *more: str) -> dict[str, str]:
    assert main.run(["cluster", "init", str(directory), "--json", *more]) == 0
    created: dict[str, str] = json.loads(capsys.readouterr().out)
    return created


def test_cluster_init_start_and_join(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    first = find_free_ports(2)
    created = init(capsys, tmp_path / "1", "--listen", f"127.0.0.1:{first}", "--zone", "room/rack-1")
    assert created["store"] == f"tcp://127.0.0.1:{first}"
    key = Path(created["credentials"])
    assert key.stat().st_mode & 0o077 == 0
    node = [sys.executable, "-m", "blockstore_cli.main", "--json", "node", "start", str(tmp_path / "1")]
    with subprocess.Popen(node, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            ready = json.loads(process.stdout.readline())
            assert (ready["node"], ready["pid"]) == (1, process.pid)
            assert b"glibc.malloc.hugetlb=1" in Path(f"/proc/{process.pid}/environ").read_bytes()
            store_options = ("--store", created["store"], "--credentials", str(key))
            listen = ("--listen", f"127.0.0.1:{first + 2}", "--zone", "room/rack-2")
            assert main.run(["cluster", "join", str(tmp_path / "2"), *store_options, *listen, "--json"]) == 0
            assert json.loads(capsys.readouterr().out)["node"] == 2
            assert main.run(["node", "list", *store_options, "--json"]) == 0
            nodes = json.loads(capsys.readouterr().out)["nodes"]
            assert [entry["zone"] for entry in nodes] == [["room", "rack-1"], ["room", "rack-2"]]
        finally:
            process.send_signal(signal.SIGTERM)
            assert process.wait(LIMIT_SECONDS) == 0


@pytest.mark.parametrize("listen", ["nowhere", "127.0.0.1:0", "127.0.0.1:99999", "127.0.0.1:http", ":"])
def test_invalid_listen_address_is_rejected(
    listen: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    refused(capsys, 64, "cluster", "init", tmp_path / "n", "--listen", listen)
    assert not (tmp_path / "n").exists()


def test_plain_is_for_loopback_only(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    output = refused(capsys, 64, "cluster", "init", tmp_path / "n", "--plain", "--listen", "10.0.0.1:7440")
    assert "loopback" in output
    assert not (tmp_path / "n").exists()


def test_a_directory_in_use_is_left_alone(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "other").mkdir()
    (tmp_path / "other" / "precious").write_text("x")
    assert "not empty" in refused(capsys, 66, "cluster", "init", tmp_path / "other")
    assert [path.name for path in (tmp_path / "other").iterdir()] == ["precious"]
    init(capsys, tmp_path / "n")
    node_config = (tmp_path / "n" / "node.json").read_bytes()
    assert str(tmp_path / "n") in refused(capsys, 73, "cluster", "init", tmp_path / "n")
    assert (tmp_path / "n" / "node.json").read_bytes() == node_config


def test_start_rejects_invalid_node_directory(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert "exist" in refused(capsys, 66, "node", "start", tmp_path / "missing")
    assert "node.json" in refused(capsys, 66, "node", "start", tmp_path)
    (tmp_path / "node.json").write_text("not JSON")
    assert "invalid" in refused(capsys, 66, "node", "start", tmp_path)
    (tmp_path / "node.json").write_text('{"version": 99}')
    output = refused(capsys, 65, "node", "start", tmp_path)
    assert "version 99" in output
    assert "newer" in output


def test_port_in_use_is_reported(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    port = find_free_ports(1)
    init(capsys, tmp_path / "n", "--listen", f"127.0.0.1:{port}")
    with socket.create_server(("127.0.0.1", port)):
        assert f"127.0.0.1:{port}" in refused(capsys, 69, "node", "start", tmp_path / "n")
    with socket.create_server(("127.0.0.1", port + 1)):
        assert f"127.0.0.1:{port + 1}" in refused(capsys, 69, "node", "start", tmp_path / "n")


def test_node_cannot_be_started_twice(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with LocalCluster.create(tmp_path / "c", 1) as cluster:
        output = refused(capsys, 75, "node", "start", cluster.nodes[0].directory)
        assert f"process {cluster.nodes[0].process.pid}" in output
        output = refused(capsys, 66, "--store", str(cluster.nodes[0].directory), "ls")
        assert "blockstore node start" in output


def test_join_requires_admin_or_join_credential(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with LocalCluster.create(tmp_path / "c", 1) as cluster:
        wait_until_settled(cluster)
        with blockstore.connect(cluster.location, credentials=cluster.credentials) as store:
            store.create_credential("writer", "write", tmp_path / "writer.pem")
        where = ("cluster", "join", tmp_path / "n", "--store", cluster.location)
        port = find_free_ports(1)
        listen = ("--listen", f"127.0.0.1:{port}")
        output = refused(capsys, 64, *where, *listen, "--credentials", tmp_path / "writer.pem")
        assert "--role join" in output
        refused(capsys, 64, *where, *listen, "--credentials", tmp_path / "missing.pem")
        (tmp_path / "rubbish.pem").write_text("rubbish")
        (tmp_path / "rubbish.pem").chmod(0o600)
        refused(capsys, 64, *where, *listen, "--credentials", tmp_path / "rubbish.pem")
    assert not (tmp_path / "n").exists()


def test_a_key_that_others_can_read_is_refused(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    created = init(capsys, tmp_path / "n", "--listen", f"127.0.0.1:{find_free_ports(1)}")
    Path(created["credentials"]).chmod(0o644)
    output = refused(capsys, 77, "ls", "--store", created["store"], "--credentials", created["credentials"])
    assert "chmod" in output


def test_parent_directories_are_synced_before_node_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    synced = list[Path]()
    fsync, replace = os.fsync, Path.replace

    def watch_fsync(fd: int) -> None:
        synced.append(Path(os.readlink(f"/proc/self/fd/{fd}")))
        fsync(fd)

    def watch_replace(path: Path, target: Path) -> Path:
        assert target.name == "node.json"
        for folder in (
            tmp_path,
            tmp_path / "a",
            tmp_path / "a" / "b",
            target.parent,
            target.parent / "disk-1",
        ):
            assert folder in synced, folder
        synced.clear()
        return replace(path, target)

    monkeypatch.setattr(os, "fsync", watch_fsync)
    monkeypatch.setattr(Path, "replace", watch_replace)
    setup.init_embedded([tmp_path / "a" / "b" / "store"])
    assert synced == [tmp_path / "a" / "b" / "store"], "the rename of node.json must be synced too"


def test_invalid_log_level_is_rejected(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("BLOCKSTORE_LOG", "LOUD")
    assert "'LOUD'" in refused(capsys, 64, "node", "start", tmp_path)


def test_a_node_file_with_an_unknown_key_is_refused(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    init(capsys, tmp_path / "1", "--listen", f"127.0.0.1:{find_free_ports(2)}")
    file = tmp_path / "1" / "node.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | {"max_memory": "2G"}))
    assert "max_memory" in refused(capsys, 66, "node", "start", tmp_path / "1")
