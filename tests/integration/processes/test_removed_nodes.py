"""A removed node that keeps running does not mislead clients."""

import pytest

from blockstore import connect
from blockstore.daemon.local_cluster import LocalCluster
from blockstore.errors import Unavailable
from tests.support.command_line import command  # noqa: F401
from tests.support.waiting import LIMIT_SECONDS, wait_until


@pytest.mark.parametrize(("security", "number"), [("tls", 1), ("plain", 4)], ids=["voter", "newest"])
def test_removed_node_sends_clients_to_the_others(tmp_path, command, security, number):  # noqa: F811
    with LocalCluster.create(tmp_path / "lab", 4, security=security) as cluster:
        removed = cluster.nodes[number - 1]
        others = [node for node in cluster.nodes if node is not removed]
        admin = ["--credentials", str(cluster.credentials)] if cluster.credentials else []
        remaining = ",".join(node.address for node in others)
        command("node", "remove", str(number), "--wait", "--yes", "--store", f"tcp://{remaining}", *admin)
        with connect(f"tcp://{remaining}", credentials=cluster.credentials) as store:
            store.create_bucket("later").put("name", b"value")
        wait_until(lambda: "node_refused" in removed.log.read_text())

        with connect(f"tcp://{removed.address},{remaining}", credentials=cluster.credentials) as store:
            status = store.status(timeout=LIMIT_SECONDS)
            assert [node.node for node in status.nodes] == [node.node for node in others]
            assert status.leader
            assert store.bucket("later").get("name") == b"value"
        with (
            pytest.raises(Unavailable, match="removed") as raised,
            connect(f"tcp://{removed.address}", credentials=cluster.credentials, timeout=2) as store,
        ):
            store.status(timeout=2)
        assert all(node.address in str(raised.value) for node in others)
