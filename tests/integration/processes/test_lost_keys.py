"""Recovering from a lost administrator key, using read access to a node's directory."""

from __future__ import annotations

from pathlib import Path

import pytest

import blockstore
from blockstore.daemon.local_cluster import LocalCluster, LocalNode, find_free_ports
from blockstore.daemon.setup import setup
from blockstore.errors import PermissionDenied
from blockstore_cli import main
from blockstore_cli.dev import wait_until_settled
from tests.support.waiting import wait_until


def test_a_new_administrator_replaces_the_lost_one(tmp_path: Path) -> None:
    app, admin = tmp_path / "app.pem", tmp_path / "admin-2.pem"
    with LocalCluster.create(tmp_path / "lab", 3) as cluster:
        assert cluster.credentials is not None
        wait_until_settled(cluster)
        with blockstore.connect(cluster.location, credentials=cluster.credentials) as store:
            store.create_credential("app", "write", app)
        lost = cluster.credentials.rename(tmp_path / "lost.pem")
        command = ["credential", "recover", str(cluster.nodes[1].directory), "--out", str(admin)]
        assert main.run([*command[:-1], str(tmp_path / "no folder" / "x.pem")]) != 0
        # The name is still free: a key that could not be written is not registered.
        assert main.run(command) == 0
        admin.replace(cluster.credentials)

        with blockstore.connect(cluster.location, credentials=cluster.credentials) as store:
            store.revoke_credential("admin")
            store.create_bucket("b").put("x", b"1")
        with pytest.raises(PermissionDenied, match="revoked"):
            blockstore.connect(cluster.location, credentials=lost)

        port = find_free_ports(1)
        directory = cluster.directory / "node-4"
        new = setup.join_cluster(
            directory, store=cluster.location, credentials=cluster.credentials, listen=f"127.0.0.1:{port}"
        )
        cluster.stop()
        cluster.nodes.append(LocalNode(new, directory, f"127.0.0.1:{port}"))
        cluster.start()
        wait_until_settled(cluster)
        # A credential from the previous authority can reach a node signed by the new one.
        with blockstore.connect(cluster.location, credentials=app) as store:
            assert store.bucket("b").get("x") == b"1"
            wait_until(lambda: [entry.told.node for entry in store.vitals()] == [1, 2, 3, 4])
