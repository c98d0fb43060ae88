"""Changing node addresses, and advertising an address other than the listen address."""

from __future__ import annotations

import socket
import threading
from collections.abc import Generator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from select import select

import pytest

import blockstore
from blockstore.daemon.local_cluster import LocalCluster, LocalNode, find_free_ports
from blockstore.daemon.setup import setup
from blockstore.errors import InvalidRequest
from blockstore_cli import main
from blockstore_cli.dev import wait_until_settled
from tests.support.waiting import wait_for

DATA = {f"object {number}": bytes([number]) * 300_000 for number in range(8)}


def test_cluster_recovers_after_all_addresses_change(tmp_path: Path) -> None:
    """Another loopback address stands in for another network."""
    with LocalCluster.create(tmp_path / "lab", 6) as cluster:
        with blockstore.connect(cluster.location, credentials=cluster.credentials) as store:
            bucket = store.create_bucket("b", policy="ec(4,2)")
            for name, data in DATA.items():
                bucket.put(name, data)
        cluster.stop()
        port = find_free_ports(6)
        for index, node in enumerate(cluster.nodes):
            node.address = f"127.0.0.2:{port + 2 * index}"
        assignments = [f"{node.node}={node.address}" for node in cluster.nodes]
        for node in cluster.nodes:
            assert main.run(["cluster", "readdress", str(node.directory), *assignments]) == 0
        cluster.start()
        wait_until_settled(cluster)
        check(cluster)
        cluster.stop()
        first, *_ = cluster.nodes
        move_one_node(cluster, first, f"127.0.0.3:{find_free_ports(1)}")
        check(cluster)


def move_one_node(cluster: LocalCluster, node: LocalNode, address: str) -> None:
    """Move one node with `node start --listen`. The other nodes learn the new address automatically."""
    for other in cluster.nodes:
        if other is not node:
            other.start()
    node.wrapper = ("sh", "-c", f'exec "$@" --listen {address}', "sh")
    node.address = address
    node.start()
    wait_until_settled(cluster)


def check(cluster: LocalCluster) -> None:
    with blockstore.connect(cluster.location, credentials=cluster.credentials) as store:
        expected = {f"tcp://{entry.address}" for entry in cluster.nodes}
        wait_for(store.status, lambda status: {node.address for node in status.nodes} == expected)
        names = list(DATA)
        assert store.bucket("b").read_many(names) == list(DATA.values())


@contextmanager
def published(outside: str, port: int, inside: int) -> Generator[None]:
    """Forward `outside:port` to the loopback port `inside`, like a container's published port."""

    def relay(outer: socket.socket) -> None:
        with suppress(OSError), outer, socket.create_connection(("127.0.0.1", inside)) as inner:
            while True:
                for end in select([outer, inner], [], [])[0]:
                    data = end.recv(65_536)
                    if not data:
                        return
                    (inner if end is outer else outer).sendall(data)

    def serve() -> None:
        with suppress(OSError):  # The listener was closed.
            while True:
                threading.Thread(target=relay, args=[listener.accept()[0]], daemon=True).start()

    with socket.create_server((outside, port)) as listener:
        thread = threading.Thread(target=serve)
        thread.start()
        try:
            yield
        finally:
            listener.shutdown(socket.SHUT_RDWR)
            thread.join()


def test_node_behind_published_ports_is_reachable(tmp_path: Path) -> None:
    with LocalCluster.create(tmp_path / "lab", 2) as cluster, ExitStack() as ports:
        inside, outside = find_free_ports(1), find_free_ports(1)
        directory, address = tmp_path / "lab" / "node-3", f"127.0.0.4:{outside}"

        def join() -> int:
            return setup.join_cluster(
                directory,
                store=cluster.location,
                credentials=cluster.credentials,
                listen=f"127.0.0.1:{inside}",
                advertise=address,
            )

        with pytest.raises(InvalidRequest, match=f"{address}.*--advertise"):
            join()
        for offset in (0, 1):
            ports.enter_context(published("127.0.0.4", outside + offset, inside + offset))
        node = LocalNode(join(), directory, address)
        cluster.nodes.append(node)
        node.start()
        wait_until_settled(cluster)
        with blockstore.connect(f"tcp://{address}", credentials=cluster.credentials) as store:
            bucket = store.create_bucket("b", policy="replicated(3)")
            for name, data in DATA.items():
                bucket.put(name, data)
        check(cluster)


def test_unusable_listen_address_is_not_saved(tmp_path: Path) -> None:
    """An address passed while the node is already running is not saved either."""
    with LocalCluster.create(tmp_path / "lab", 1, security="tls") as cluster:
        (node,) = cluster.nodes
        before = (node.directory / "node.json").read_text()
        start = ["node", "start", str(node.directory), "--listen"]
        assert main.run([*start, f"127.0.0.4:{find_free_ports(1)}"]) != 0  # The daemon is running.
        cluster.stop()
        assert main.run([*start, f"192.0.2.1:{find_free_ports(1)}"]) != 0  # This address is not local.
        assert (node.directory / "node.json").read_text() == before
        cluster.start()
        wait_until_settled(cluster)
