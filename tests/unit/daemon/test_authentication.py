"""Authentication of clients and peer nodes."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
from msgspec.structs import replace

from blockstore.codec.credential import Authority, Bundle, create_authority, issue
from blockstore.codec.files.control_record import CredentialRecord, NodeRecord, Transaction, encode_record
from blockstore.codec.messages import Hello, Ping
from blockstore.control.admission import admit
from blockstore.control.state.views import counter_key, credential_key, node_key
from blockstore.daemon.embedded_backend import READER, EmbeddedBackend
from blockstore.daemon.node import StorageNode, open_node
from blockstore.daemon.setup.node_directory import NodeDirectory
from blockstore.errors import BlockStoreError, OpenedReadOnly, PermissionDenied
from blockstore.ids import NodeId
from blockstore.runtime.interfaces import Address, Peer
from tests.support.node_harness import client, running
from tests.unit.control.cluster_state import ControlStateHarness


@pytest.fixture(scope="module")
def authority() -> Authority:
    return create_authority("lab")


@pytest.fixture(scope="module")
def keys(authority: Authority) -> dict[str, Bundle]:
    """Bundles for nodes 1 and 2, two clients and an unregistered client."""
    return {
        "1": issue(authority, "node", "1"),
        "2": issue(authority, "node", "2"),
        "loader": issue(authority, "client", "loader"),
        "gone": issue(authority, "client", "gone"),
        "stranger": issue(authority, "client", "stranger"),
    }


def node_of(keys: dict[str, Bundle], security: str = "tls") -> StorageNode:
    """Node 1, which knows node 2 and the clients."""
    cluster = ControlStateHarness(2)

    def put(key: str, record: Any) -> None:
        cluster.apply(Transaction(cluster.requests.next(), (), ((key, encode_record(record)),)))

    for number in (1, 2):
        record = cluster.views.node(NodeId(number))
        assert isinstance(record, NodeRecord)
        changes = {"fingerprint": keys[str(number)].fingerprint, "curve_public": bytes([number]) * 40}
        put(node_key(record.node), replace(record, **changes))
    put(credential_key("loader"), CredentialRecord("loader", "read", keys["loader"].fingerprint))
    put(credential_key("gone"), CredentialRecord("gone", "admin", keys["gone"].fingerprint, revoked=True))
    facts = SimpleNamespace(security=security, cluster="c0ffee", node=NodeId(1))
    node = StorageNode(cast(Any, facts), cast(Any, SimpleNamespace()))
    views = cluster.views
    node.control = cast(
        Any,
        SimpleNamespace(
            last_known_views=views,
            peer_of_certificate=lambda mark, kind, name: admit(views, mark, kind, name),
        ),
    )
    return node


def test_registered_key_is_admitted_with_its_role(keys: dict[str, Bundle]) -> None:
    node = node_of(keys)
    mark = keys["loader"].fingerprint
    assert node._admission.authorize(keys["loader"].der, None) == Peer("client", "loader", "read", mark)
    assert node._admission.authorize(keys["2"].der, None) == Peer("node", "2", "node", keys["2"].fingerprint)


def test_certificate_overrides_identity_in_hello(keys: dict[str, Bundle]) -> None:
    peer = node_of(keys)._admission.authorize(keys["loader"].der, Hello("node 2", "1.0"))
    assert (peer.kind, peer.role) == ("client", "read")


@pytest.mark.parametrize("who", ["stranger", "gone"])
def test_unknown_and_revoked_keys_are_rejected(keys: dict[str, Bundle], who: str) -> None:
    with pytest.raises(PermissionDenied):
        node_of(keys)._admission.authorize(keys[who].der, Hello("root", "1.0"))


def test_tls_cluster_requires_certificate(keys: dict[str, Bundle]) -> None:
    for security in ("tls", "mtls"):
        with pytest.raises(PermissionDenied, match="credential"):
            node_of(keys, security)._admission.authorize(None, Hello("root", "1.0"))
    with pytest.raises(PermissionDenied):
        node_of(keys)._admission.authorize(b"no certificate", None)


def test_plain_cluster_takes_identity_from_hello(keys: dict[str, Bundle]) -> None:
    node = node_of(keys, "plain")
    assert node._admission.authorize(None, Hello("node 2", "1.0")) == Peer("node", "2", "node")
    assert node._admission.authorize(None, Hello("root", "1.0")) == Peer("client", "root", "admin")
    assert node._admission.authorize(None, Hello("node x", "1.0")).kind == "client"
    for hello in (None, Ping()):
        with pytest.raises(PermissionDenied):
            node._admission.authorize(None, hello)


@pytest.mark.parametrize(("removed", "also_unknown"), [(2, ()), (3, ()), (2, (counter_key("node"),))])
def test_plain_cluster_rejects_a_removed_node_but_not_a_new_one(keys, removed, also_unknown):
    node, cluster = node_of(keys, "plain"), ControlStateHarness(3)
    cluster.apply(Transaction(cluster.requests.next(), (), (), (node_key(NodeId(removed)), *also_unknown)))
    node.control.last_known_views = cluster.views
    with pytest.raises(PermissionDenied, match="removed"):
        node._admission.authorize(None, Hello(f"node {removed}", "1.0"))
    assert node._admission.authorize(None, Hello("node 4", "1.0")).role == "node"


@pytest.mark.parametrize(("cluster", "number"), [("other", 1), ("c0ffee", 2)])
def test_hello_for_another_node_is_rejected(keys: dict[str, Bundle], cluster: str, number: int) -> None:
    with pytest.raises(BlockStoreError):
        node_of(keys, "plain")._admission.authorize(None, Hello("root", "1.0", cluster=cluster, node=number))


def test_server_certificate_must_match_node_address(keys: dict[str, Bundle]) -> None:
    node = node_of(keys)
    node._admission.check_server(Address("127.0.0.1", 7002), keys["2"].der)
    for address, holder in (
        (Address("127.0.0.1", 7002), "1"),
        (Address("127.0.0.1", 7001), "2"),
        (Address("127.0.0.2", 7002), "2"),
        (Address("127.0.0.1", 7002), "loader"),
        (Address("127.0.0.1", 7002), "stranger"),
    ):
        with pytest.raises(PermissionDenied):
            node._admission.check_server(address, keys[holder].der)


def test_bus_sender_is_identified_by_key(keys: dict[str, Bundle]) -> None:
    node = node_of(keys)
    assert [node._admission.node_of_key(bytes([number]) * 40) for number in (1, 2, 3)] == [1, 2, None]


def test_revoked_peers_are_disconnected(keys: dict[str, Bundle]) -> None:
    node, dropped = node_of(keys), dict[str, BlockStoreError]()
    node._listener = cast(Any, SimpleNamespace(drop=dropped.__setitem__))
    node._drop_revoked(frozenset({"ab", "cd"}))
    assert dropped.keys() == {"ab", "cd"}
    assert all("revoked" in str(why) for why in dropped.values())


async def test_read_only_client_of_embedded_store_gets_read_role(tmp_path: Path) -> None:
    async with running(tmp_path / "store") as embedded:
        backend, cluster = embedded.backend, embedded.node.node_file.cluster
        assert backend._authorize(None, Hello(READER, "1.0")) == Peer("local", READER, "read")
        assert backend._authorize(None, Hello("python", "1.0", cluster, NodeId(1))).role == "admin"
        for hello in (
            Hello("python", "1.0", "other"),
            Hello("python", "1.0", cluster, NodeId(2)),
            None,
            Ping(),
        ):
            with pytest.raises(BlockStoreError):
                backend._authorize(None, hello)


async def test_a_store_that_was_opened_to_be_read_is_not_changed(tmp_path: Path) -> None:
    async with running(tmp_path / "store") as embedded:
        await (await embedded.store.create_bucket("photos")).put("a", b"1")
    first = NodeDirectory(tmp_path / "store")
    facts = first.read()
    backend = EmbeddedBackend(first, facts, read_only=True)
    async with open_node(facts, backend), client(backend) as store:
        bucket = await store.bucket("photos")
        assert await bucket.get("a") == b"1"
        for change in (
            lambda: bucket.put("a", b"2"),
            lambda: bucket.delete("a"),
            lambda: bucket.snapshot("s"),
            lambda: store.create_bucket("other"),
            lambda: store.delete_bucket("photos"),
        ):
            with pytest.raises(OpenedReadOnly):
                await change()
        assert await bucket.get("a") == b"1"
