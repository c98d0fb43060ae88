"""`blockstore dev`: readiness, cleanup, and restarting an existing cluster."""

from __future__ import annotations

import json
import os
import select
import signal
import subprocess
import sys
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

import blockstore
from blockstore.daemon.local_cluster import find_free_ports
from blockstore.volume.memory.shares import split_budget
from blockstore_cli import main
from tests.support.command_line import mentions
from tests.support.system_calls import pidfd_open
from tests.support.waiting import LIMIT_SECONDS, wait_until


@contextmanager
def dev(*arguments: str) -> Generator[tuple[subprocess.Popen[str], dict[str, Any]]]:
    """Run `blockstore dev`, yield the process and its ready message, and stop it with SIGINT."""
    command = [sys.executable, "-m", "blockstore_cli.main", "dev", "--json", *arguments]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, start_new_session=True) as process:
        try:
            assert process.stdout is not None
            line = process.stdout.readline()
            yield process, json.loads(line)
        finally:
            process.send_signal(signal.SIGINT)
            process.wait(LIMIT_SECONDS)


def wait_until_gone(pids: list[int]) -> None:
    for pid in pids:
        try:
            descriptor = pidfd_open(pid)
        except ProcessLookupError:
            continue
        with os.fdopen(descriptor):
            gone, _, _ = select.select([descriptor], [], [], LIMIT_SECONDS)
            assert gone, f"process {pid} is still there"


def test_ctrl_c_stops_every_daemon_and_leaves_no_trace(tmp_path: Path) -> None:
    with dev("--nodes", "3", "--port", str(find_free_ports(3))) as (process, ready):
        assert [node["id"] for node in ready["nodes"]] == [1, 2, 3]
        folder = Path(ready["nodes"][0]["dir"]).parent
        with blockstore.connect(ready["store"], credentials=ready["credentials"]) as store:
            store.create_bucket("b").put("x", b"1")
        assert folder.exists()
    assert process.returncode == 0
    wait_until_gone([node["pid"] for node in ready["nodes"]])
    assert not folder.exists()


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
def test_termination_during_startup_leaves_no_files(tmp_path: Path, number: int) -> None:
    command = [sys.executable, "-m", "blockstore_cli.main", "dev", "--nodes", "1"]
    command += ["--port", str(find_free_ports(1))]
    environment = {**os.environ, "TMPDIR": str(tmp_path)}
    with subprocess.Popen(command, stdout=subprocess.PIPE, env=environment) as process:
        wait_until(lambda: list(tmp_path.glob("blockstore-dev-*")), poll_seconds=0.01)
        process.send_signal(number)
        output, _ = process.communicate(timeout=LIMIT_SECONDS)
    assert output == b"", "it was ready already"
    assert not list(tmp_path.iterdir())


def test_no_daemon_outlives_a_killed_parent(tmp_path: Path) -> None:
    with dev("--nodes", "1", "--dir", str(tmp_path / "d"), "--port", str(find_free_ports(1))) as (
        process,
        ready,
    ):
        process.kill()
        wait_until_gone([node["pid"] for node in ready["nodes"]])


def test_the_same_directory_is_the_same_cluster(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    folder = str(tmp_path / "d")
    with (
        dev("--nodes", "1", "--dir", folder, "--port", str(find_free_ports(1))) as (_, first),
        blockstore.connect(first["store"], credentials=first["credentials"]) as store,
    ):
        store.create_bucket("b").put("x", b"kept")
    with (
        dev("--dir", folder) as (_, second),
        blockstore.connect(second["store"], credentials=second["credentials"]) as store,
    ):
        assert store.bucket("b").get("x") == b"kept"
    assert second["store"] == first["store"]
    port = first["nodes"][0]["address"].rpartition(":")[2]
    with dev("--dir", folder, "--port", port) as (_, third):  # Repeat the original command line.
        assert third["store"] == first["store"]
        assert main.run(["dev", "--dir", folder, "--port", port]) == 69
        assert f"export BLOCKSTORE={first['store']}" in capsys.readouterr().err
    assert main.run(["dev", "--dir", folder, "--port", "1026"]) == 64
    assert mentions(capsys.readouterr().err, str(port), "--port")
    assert main.run(["dev", "--dir", folder, "--nodes", "3"]) == 64
    assert "--nodes" in capsys.readouterr().err


@pytest.mark.parametrize(("options", "removed"), [((), 1), (("--plain",), 2)], ids=["tls", "plain"])
def test_removed_node_is_not_restarted(tmp_path, options, removed):
    # Another process could take the default port between runs.
    folder, port = str(tmp_path / "d"), str(find_free_ports(2))
    with dev("--nodes", "2", "--dir", folder, *options, "--port", port) as (_, first):
        admin = ["--store", first["store"], *([] if options else ["--credentials", first["credentials"]])]
        assert main.run(["node", "remove", str(removed), "--yes", "--wait", *admin]) == 0
    with dev("--dir", folder) as (_, second):
        assert [node["id"] for node in second["nodes"]] == [3 - removed]


def test_nonempty_directory_is_rejected(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "precious").write_text("x")
    assert main.run(["dev", "--nodes", "1", "--dir", str(tmp_path)]) == 66
    assert "other files" in capsys.readouterr().err
    assert [path.name for path in tmp_path.iterdir()] == ["precious"]


def test_memory_option_reaches_the_daemon(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with (
        dev("--nodes", "1", "--plain", "--memory", "300M", "--port", str(find_free_ports(1))) as (_, ready),
        blockstore.connect(ready["store"]) as store,
    ):
        bucket = store.create_bucket("b")
        bucket.put("x", b"1")
        assert bucket.facts()["cache_bytes_max"] == split_budget(300 << 20).values
    for command in (["dev", "--dir"], ["node", "start"]):
        assert main.run([*command, str(tmp_path / "new"), "--memory", "255M"]) != 0
        assert "at least 256 MiB" in capsys.readouterr().err
    assert not (tmp_path / "new").exists()
