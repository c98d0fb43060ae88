"""Joining a cluster with a credential of the `join` role."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

import blockstore
from blockstore.codec.credential import read_bundle
from blockstore.daemon.local_cluster import LocalCluster, find_free_ports
from blockstore.daemon.setup import setup
from blockstore_cli import main
from tests.integration.processes.test_cluster_setup import refused
from tests.integration.processes.test_node_starts import started
from tests.support.command_line import mentions


def test_join_credential_admits_one_node_and_nothing_else(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def run_json(*arguments: str | Path) -> dict:
        assert main.run([*map(str, arguments), "--json"]) == 0, capsys.readouterr().err
        return json.loads(capsys.readouterr().out)

    def cut_short(*_: object, **__: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.chdir(tmp_path)
    with LocalCluster.create(tmp_path / "lab", 1) as cluster:
        admin = ("--store", cluster.location, "--credentials", cluster.credentials)
        new = ("--store", cluster.location, "--credentials", "new.pem")
        assert run_json("credential", "create", "new", "--role", "join", *admin)["file"] == "new.pem"
        assert not read_bundle("new.pem").ca_key
        for line in ("cluster status", "bucket list", "credential create key --role read --s3"):
            assert "role join" in refused(capsys, 77, *line.split(), *new)

        port = find_free_ports(2)
        first = ("cluster", "join", "first", "--listen", f"127.0.0.1:{port}", *new)
        second = ("cluster", "join", "second", "--listen", f"127.0.0.1:{port + 2}", *new)
        Path("cut.pem").touch(0o600)
        Path("cut.pem").write_text(Path("new.pem").read_text()[:-200])
        assert "damaged" in refused(capsys, 64, *first[:-1], "cut.pem")
        with monkeypatch.context() as patch:
            patch.setattr(setup, "bootstrap_node", cut_short)
            assert main.run(list(first)) != 0
        Path("second").mkdir()
        assert mentions(refused(capsys, 77, *second), "once", "node 2")
        assert not Path("second/node.pem").exists()
        assert run_json(*first)["node"] == 2
        assert not read_bundle("first/node.pem").ca_key

        [listed] = (
            entry for entry in run_json("credential", "list", *admin)["credentials"] if entry["name"] == "new"
        )
        assert (listed["role"], listed["state"], listed["node"]) == ("join", "used", 2)
        assert main.run(["credential", "list", *map(str, admin)]) == 0
        assert "used by node 2" in capsys.readouterr().out
        with (
            started(tmp_path / "first"),
            blockstore.connect(cluster.location, credentials=cluster.credentials) as store,
        ):
            while not all(node.incarnation for node in store.status().nodes):
                store.events(after=store.events().next, wait=0.1)
            assert len(store.status().nodes) == 2
            assert "only once" in refused(capsys, 77, *second)
