"""`cluster status` names the reason why running nodes elect no leader, and its advice heals the cluster."""

from __future__ import annotations

import shutil
from pathlib import Path

import blockstore
from blockstore.daemon.local_cluster import LocalCluster
from blockstore.errors import Unavailable
from blockstore_cli import main
from blockstore_cli.dev import wait_until_settled
from tests.support.sparse_copies import copy_store
from tests.support.waiting import LIMIT_SECONDS, wait_until


def wait_for_advice(cluster: LocalCluster, command: str) -> None:
    """Wait until every node advises the command."""

    def advises(address: str) -> bool:
        try:
            with blockstore.connect(f"tcp://{address}", credentials=cluster.credentials, timeout=1) as store:
                text = store.status().sentence
        except Unavailable as error:
            text = str(error)
        assert command == "recover" or "cluster recover" not in text
        return f"`blockstore cluster {command}`" in text

    for node in cluster.nodes:
        wait_until(lambda address=node.address: advises(address))  # type: ignore[misc]


def write(cluster: LocalCluster, name: str) -> None:
    wait_until_settled(cluster)
    with blockstore.connect(cluster.location, credentials=cluster.credentials) as store:
        store.create_bucket("b", exist_ok=True).put(name, name.encode())


def check_healed(cluster: LocalCluster, *names: str) -> None:
    cluster.start()
    write(cluster, "healed")
    with blockstore.connect(
        cluster.location, credentials=cluster.credentials, timeout=LIMIT_SECONDS
    ) as store:
        assert store.bucket("b").read_many(list(names)) == [name.encode() for name in names]


def test_swapped_addresses_need_readdress(tmp_path: Path) -> None:
    with LocalCluster.create(tmp_path / "c", 3) as cluster:
        write(cluster, "before")
        cluster.stop()
        _, second, third = cluster.nodes
        second.address, third.address = third.address, second.address
        for node in cluster.nodes:
            if node in (second, third):
                node.wrapper = ("sh", "-c", f'exec "$@" --listen {node.address}', "sh")
            node.spawn()
        wait_for_advice(cluster, "readdress")
        cluster.stop()
        addresses = [f"{node.node}={node.address}" for node in cluster.nodes]
        for node in cluster.nodes:
            node.wrapper = ()
            assert main.run(["cluster", "readdress", str(node.directory), *addresses]) == 0
        check_healed(cluster, "before")


def test_restored_majority_needs_recover(tmp_path: Path) -> None:
    with LocalCluster.create(tmp_path / "c", 3) as cluster:
        write(cluster, "before")
        cluster.stop()
        copies = {node.directory: tmp_path / f"copy-{node.node}" for node in cluster.nodes[1:]}
        for directory, copy in copies.items():
            copy_store(directory, copy, "*.sock", "lock")
        cluster.start()
        write(cluster, "after")
        cluster.stop()
        for directory, copy in copies.items():
            shutil.rmtree(directory)
            copy.rename(directory)
        for node in cluster.nodes:
            node.spawn()
        wait_for_advice(cluster, "recover")
        cluster.stop()
        assert (
            main.run(["cluster", "recover", *(str(node.directory) for node in cluster.nodes), "--yes"]) == 0
        )
        check_healed(cluster, "before", "after")
