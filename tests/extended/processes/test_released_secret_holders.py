"""Nodes and commands of 0.6.0 read the records of who knows which secret."""

import subprocess
import sys

from blockstore.codec.messages import CreateAccessKey, CreateCredential, FetchedKeys, ListFetchedKeys, Ok
from blockstore.ids import RequestId
from blockstore_cli.dev import wait_until_settled
from tests.extended.processes.test_upgrade_check import create_cluster
from tests.support.processes.raw_client import RawClient, admin_of
from tests.support.processes.release import CURRENT_SOURCE, released


def test_issued_secrets_are_named_during_an_upgrade(tmp_path):
    cluster = create_cluster(tmp_path / "lab", "f5adc197", 2)
    new, old = cluster.nodes
    new.wrapper = CURRENT_SOURCE

    def ask(node, message):
        with RawClient(node, admin_of(cluster)) as client:
            return client.ask(message)

    with cluster:
        cluster.start()
        wait_until_settled(cluster)
        assert ask(new, CreateCredential("spare", "admin", "ab" * 32, RequestId(1, 1))) == Ok()
        ask(new, CreateAccessKey("app", "read", (), "cd" * 32, RequestId(1, 2)))
        assert ask(new, ListFetchedKeys("admin")) == FetchedKeys(("app",), ("spare",))
        assert ask(old, ListFetchedKeys("admin")) == FetchedKeys(("app",), ())
        command = *released("f5adc197"), sys.executable, "-m", "blockstore_cli.main"
        store = "--store", f"tcp://{new.address}", "--credentials", cluster.credentials
        subprocess.run([*command, *store, "credential", "revoke", "spare", "--yes"], check=True)
        assert ask(new, ListFetchedKeys("admin")).certificates == ()
