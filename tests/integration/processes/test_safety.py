"""Status reports data safety accurately: following it loses nothing, and it raises no false alarms."""

import re

import pytest

import blockstore
from blockstore.daemon.local_cluster import LocalCluster, find_free_ports
from blockstore.daemon.setup import setup
from blockstore.errors import BlockStoreError, LastCopy
from blockstore_cli import main
from blockstore_cli.dev import wait_until_settled
from tests.support.waiting import wait_for, wait_until

VALUE = bytes(range(256)) * 4096


@pytest.fixture
def cluster(tmp_path):
    with LocalCluster.create(tmp_path / "cluster", 4, security="plain") as created:
        wait_until_settled(created)
        yield created


def create_single_copy(store):
    """Create an object that a clone pins to one copy despite a three-copy policy, and return its node."""
    bucket = store.create_bucket("b", policy="replicated(1)")
    bucket.put("a", VALUE)
    bucket.snapshot("s")
    bucket.clone("s", "kid")
    for name in ("b", "kid"):
        store.change_policy(name, "replicated(3)")
    [chunk] = store.explain("b:a")
    [fragment] = chunk.fragments
    [node] = (
        entry.node for entry in store.status().nodes if fragment.disk in (disk for disk, *_ in entry.disks)
    )
    return node


def holds_last_copy(status, node):
    """Return True if status reports that the node holds the last copy of some data."""
    return any(entry.node == node and not entry.may_stop and entry.last_copies for entry in status.nodes)


def is_index_rewritten(cluster):
    """Return True if the bucket's index has been rewritten under the new policy and checkpointed."""
    output = "".join((cluster.directory / f"node-{node.node}.log").read_text() for node in cluster.nodes)
    return "checkpoint volume=1 " in output.partition("merged volume=1 ")[2]


def test_last_copy_is_reported_and_protected(cluster, capsys):
    with blockstore.connect(cluster.location) as store:
        node = create_single_copy(store)
        wait_for(
            store.status, lambda status: holds_last_copy(status, node) and "no redundancy" in status.sentence
        )
        store_options = ("--store", cluster.location)

        def run(code, *words):
            assert main.run(["node", *words, str(node), *store_options]) == code
            return capsys.readouterr().out

        # Every answer must be a refusal, but a late heartbeat changes the reason.
        wait_for(lambda: run(1, "may-stop"), lambda text: "unreadable" in text)

        cluster.nodes[node - 1].kill()
        wait_until(lambda: "cannot be read" in store.status().sentence)
        assert "LOST" in run(0, "remove", "--dry-run")
        with pytest.raises(LastCopy, match="'b'"):
            store.remove_node(node)
        assert main.run(["node", "remove", str(node), "--yes", "--wait", *store_options]) == 65
        assert "--accept-loss" in capsys.readouterr().err

        cluster.nodes[node - 1].start()
        assert store.bucket("b").get("a") == VALUE
        wait_until(lambda: holds_last_copy(store.status(), node))
        assert main.run(["node", "remove", str(node), "--yes", "--wait", *store_options]) == 0
        cluster.nodes[node - 1].kill()
        assert store.bucket("b").get("a") == VALUE, "the data must be copied before its node is removed"


def test_accepted_loss_is_reported_and_spares_other_data(cluster, capsys):
    with blockstore.connect(cluster.location) as store:
        node = create_single_copy(store)
        store.create_bucket("other", policy="replicated(3)").put("x", VALUE)
        wait_until(lambda: holds_last_copy(store.status(), node))
        wait_until(lambda: is_index_rewritten(cluster))
        cluster.nodes[node - 1].kill()
        store_options = ("--store", cluster.location)
        assert (
            main.run(["node", "remove", str(node), "--yes", "--wait", "--accept-loss", *store_options]) == 0
        )
        assert re.search(r"'b'.* lost", capsys.readouterr().out)
        wait_for(
            store.status,
            lambda status: (
                re.search(r"'b'.*'kid'.* lost", status.sentence)
                and {fact.subject for fact in status.facts if fact.code == "data-lost"} == {"b", "kid"}
            ),
        )
        assert store.bucket("other").get("x") == VALUE
        with pytest.raises(BlockStoreError):
            store.bucket("b").get("a", timeout=3)
        store.bucket("b").put("a", VALUE)
        assert store.bucket("b").get("a") == VALUE


def test_nodes_that_joined_and_never_ran_raise_no_alarm(cluster, tmp_path):
    with blockstore.connect(cluster.location) as store:
        store.create_bucket("b", policy="replicated(3)").put("a", VALUE)
        first = find_free_ports(2)
        for number in (0, 1):
            setup.join_cluster(
                tmp_path / f"late-{number}", store=cluster.location, credentials=None,
                listen=f"127.0.0.1:{first + 2 * number}",
            )  # fmt: skip
        wait_until(lambda: len(store.status().nodes) == 6)
        store.bucket("b").put("b", VALUE)
        # The third copy of the write, and the owner's report of it, may still be on their way.
        wait_for(
            store.status,
            lambda status: (
                re.search(r"fully redundant.* 5 and 6 never\D+2\b", status.sentence)
                and status.severity == 1
                and all(node.may_stop for node in status.nodes if node.live)
            ),
        )
