"""`cluster join --per-disk` and `node set-machine` with real daemons."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

import blockstore
from blockstore.daemon.local_cluster import LocalCluster, LocalNode, find_free_ports
from blockstore.daemon.setup import setup
from blockstore_cli import main
from tests.integration.processes.test_cluster_setup import refused
from tests.support.command_line import mentions
from tests.support.waiting import wait_until


def test_one_credential_joins_every_disk_of_a_machine(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def run_json(*arguments: str | Path) -> dict:
        assert main.run([*map(str, arguments), "--json"]) == 0, capsys.readouterr().err
        return json.loads(capsys.readouterr().out)

    def interrupt_second_node(*arguments, **options) -> None:
        if Path("nodes/a/node.json").exists():
            raise KeyboardInterrupt
        bootstrap_node(*arguments, **options)

    monkeypatch.chdir(tmp_path)
    bootstrap_node = setup.bootstrap_node
    with (
        LocalCluster.create(tmp_path / "lab", 1) as cluster,
        blockstore.connect(cluster.location, credentials=cluster.credentials) as store,
    ):
        admin = ("--store", cluster.location, "--credentials", cluster.credentials)
        run_json("credential", "create", "new", "--role", "join", "--nodes", "3", *admin)
        command = (
            *("cluster", "join", "nodes", "--per-disk", "--store", cluster.location),
            *("--credentials", "new.pem", "--listen", f"127.0.0.1:{find_free_ports(15)}"),
        )
        a, b, c, d = (("--disk", f"mnt/{name}") for name in "abcd")
        assert "--nodes 4" in refused(capsys, 64, *command, *a, *b, *c, *d)
        assert not Path("nodes").exists()

        with monkeypatch.context() as patch:
            patch.setattr(setup, "bootstrap_node", interrupt_second_node)
            assert main.run([*command, *a, *b, *c, "--machine", "big", "--zone", "rack"]) != 0
        joined = run_json(*command, *c, *b, *a)["nodes"]
        assert [(node["dir"], node["node"], node["new"]) for node in joined] == [
            ("nodes/c", 4, True), ("nodes/b", 3, True), ("nodes/a", 2, False),
        ]  # fmt: skip
        daemons = [LocalNode(node["node"], tmp_path / node["dir"], node["address"]) for node in joined]
        cluster.nodes += daemons
        cluster.start()

        def machines() -> list[str]:
            return [node.machine for node in setup.fetch_view_as_node(first, cluster.location).nodes]

        first = setup.NodeDirectory(cluster.nodes[0].directory)
        assert machines() == ["machine-1", "big", "big", "big"]
        run_json("node", "set-machine", "4", "other", *admin)
        daemons[0].stop()
        daemons[0].start()
        wait_until(lambda: machines() == ["machine-1", "big", "big", "other"])
        assert [node.zone for node in store.status().nodes[1:]] == [("rack",)] * 3

        daemons[0].stop()
        shutil.rmtree("mnt/c")
        assert mentions(refused(capsys, 64, *command, *c), "node 4", "Mount")
        with LocalCluster.create(tmp_path / "elsewhere", 1) as other:
            message = refused(capsys, 64, *command, *a, "--store", other.location)
        assert mentions(message, "node 2", "cannot connect")
