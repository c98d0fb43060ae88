"""Daemons with host names and the system's resolver, in a namespace whose name server never responds."""

from __future__ import annotations

import socket
import subprocess
import sys
from pathlib import Path

import pytest

import blockstore
from blockstore.daemon.local_cluster import LocalCluster, LocalNode
from blockstore.daemon.setup import setup
from blockstore_cli.dev import wait_until_settled
from tests.support.paths import ROOT
from tests.support.waiting import wait_until

FILES = {
    "hosts": "",
    "nsswitch.conf": "hosts: files dns\n",
    "resolv.conf": "nameserver 127.0.0.1\noptions timeout:30 attempts:5\n",
}
UNSHARE = "unshare", "--net", "--mount"


@pytest.mark.parametrize("address", ["127.0.0.1", "::1"])
def test_cluster_survives_a_dead_node_and_a_silent_name_server(tmp_path: Path, address: str) -> None:
    if subprocess.run(
        ["sh", "-c", " ".join([*UNSHARE, "ip link"])], capture_output=True, check=False
    ).returncode:
        pytest.skip("network namespaces take root and iproute2")
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)
    mounts = "".join(f'mount --bind "$0/{name}" /etc/{name}; ' for name in FILES)
    script = f'set -e; ip link set lo up; {mounts}exec "$@"'
    program = sys.executable, "-m", "tests.extended.processes.test_host_names", tmp_path, address
    subprocess.run([*UNSHARE, "sh", "-c", script, tmp_path, *program], cwd=ROOT, check=True)


def start_nodes(cluster: LocalCluster) -> None:
    for number in (1, 2, 3):
        node = LocalNode(
            number, cluster.directory / f"node-{number}", f"node-{number}.test:{7438 + 2 * number}"
        )
        options = {"listen": node.address, "machine": f"machine-{number}"}
        if number == 1:
            setup.init_cluster(node.directory, name="lab", credentials_out=cluster.credentials, **options)
        else:
            setup.join_cluster(
                node.directory, store=cluster.location, credentials=cluster.credentials, **options
            )
        cluster.nodes.append(node)
        node.start()
    wait_until_settled(cluster)


def run_cluster(directory: Path, address: str) -> None:
    (directory / "hosts").write_text(f"{address} node-1.test node-2.test node-3.test\n")
    with socket.socket(type=socket.SOCK_DGRAM) as name_server, LocalCluster(directory, "tls", []) as cluster:
        name_server.bind(("127.0.0.1", 53))
        start_nodes(cluster)
        with blockstore.connect(cluster.location, credentials=cluster.credentials) as store:
            bucket = store.create_bucket("data")
            bucket.put("large", bytes(1_000_000))
            (directory / "hosts").write_text("")
            cluster.nodes[store.status().volumes[0].owner - 1].kill()
            bucket.put("small", b"value")
            wait_until(lambda: sum(node.live for node in store.status().nodes) == 2)
            assert (bucket.get("small"), bucket.get("large")) == (b"value", bytes(1_000_000))
        assert name_server.recv(512, socket.MSG_DONTWAIT)


if __name__ == "__main__":
    run_cluster(Path(sys.argv[1]), sys.argv[2])
