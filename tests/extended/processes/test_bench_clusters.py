"""A remote benchmark client takes none of the shortcuts of a client on the nodes' machine."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile

import pytest

from blockstore.daemon.setup.node_directory import host_id
from blockstore.errors import InvalidRequest

# An audit hook cannot be removed, so the benchmark gets a process of its own.
AUDITED_BENCHMARK = """
import json, socket, sys

import blockstore.aio
from blockstore.daemon.setup.node_directory import host_id
from blockstore_cli import main
from blockstore_cli.bench import command, device_workloads

counts = {"unix": 0, "tcp": 0, "files": 0}
measure = command._measure

def audit(event, args):
    if event == "socket.connect":
        counts["unix" if args[0].family == socket.AF_UNIX else "tcp"] += 1
    elif event == "open" and "/node-" in str(args[0]).removeprefix(sys.argv[1]):
        counts["files"] += 1

async def audited(cluster, *args):
    sys.addaudithook(audit)
    await measure(cluster, *args)
    async with blockstore.aio.connect(cluster.location, credentials=cluster.credentials) as store:
        counts["hosts"] = len({host_id(), *(node.host_id for node in await store.nodes())})
    print(json.dumps(counts))

command._measure = audited
command.baselines.FILE_BYTES = command.baselines.SENT_BYTES = device_workloads.FILLED_BYTES = 8 * 2**20
next(option for option in command.bench.params if option.name == "n_nodes").type.min = 3
options = ["--dir", sys.argv[1], "--only", sys.argv[2], "--nodes", "3", "--runs", "1", "--seconds", "1"]
sys.exit(main.run(["bench", *options]))
"""


def count_accesses(scenario: str) -> dict[str, int]:
    """Run one scenario on three nodes, and count the client's connections and opened node files."""
    with tempfile.TemporaryDirectory(dir="/tmp") as directory:  # `tmp_path` is too long for Unix sockets.
        command = [sys.executable, "-c", AUDITED_BENCHMARK, directory, scenario]
        output = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout
    return json.loads(output.splitlines()[0])


def test_remote_row_uses_no_unix_socket_and_no_node_file() -> None:
    counts = count_accesses("device read 1 MiB replicated(3) x1 tls")
    assert (counts["unix"], counts["files"], counts["hosts"]) == (0, 0, 4)
    assert counts["tcp"] > 0


def test_same_machine_row_uses_both_shortcuts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("BLOCKSTORE_REMOTE", "1")  # The label of the row takes precedence.
    counts = count_accesses("device read 1 MiB replicated(3) x1 tls same-machine")
    assert min(counts["unix"], counts["files"]) > 0
    assert counts["hosts"] == 1


def test_remote_variable_accepts_only_0_and_1(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("BLOCKSTORE_REMOTE", "0")
    shared = host_id()
    monkeypatch.setenv("BLOCKSTORE_REMOTE", "1")
    assert host_id() == f"{shared} {os.getpid()}"
    monkeypatch.setenv("BLOCKSTORE_REMOTE", "yes")
    with pytest.raises(InvalidRequest, match="BLOCKSTORE_REMOTE"):
        host_id()
