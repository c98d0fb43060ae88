"""Authentication of the clients and nodes that a node talks to, against the cluster metadata."""

from __future__ import annotations

from collections.abc import Callable

from blockstore.codec.messages import Hello
from blockstore.control.admission import check_not_removed
from blockstore.control.service import ControlPlane
from blockstore.control.transactions.node_keys import node_of_bus_key
from blockstore.daemon.setup.node_directory import NodeFile
from blockstore.errors import InvalidRequest, PermissionDenied
from blockstore.ids import NodeId
from blockstore.runtime.interfaces import Address, Message, Peer
from blockstore.runtime.net.encryption.peer_identity import check_expected_node
from blockstore.runtime.net.encryption.tls import fingerprint_of


class Authenticator:
    """Implements a node's `AuthCallbacks`.

    `control` is a function because the transports, which need the callbacks, open before the control plane.
    """

    def __init__(self, node_file: NodeFile, control: Callable[[], ControlPlane]) -> None:
        self._node_file, self._control = node_file, control

    def authorize(self, certificate: bytes | None, hello: Message | None) -> Peer:
        """Identify a connecting peer by its certificate or, without TLS, by its hello message."""
        if certificate is not None:
            return self._peer_of(certificate)
        if self._node_file.security != "plain" or not isinstance(hello, Hello):
            raise PermissionDenied("This cluster accepts only clients with a registered credential.")
        check_expected_node(hello.cluster, hello.node, self._node_file.cluster, self._node_file.node)
        kind, _, name = hello.name.partition(" ")
        if kind == "node" and name.isdecimal():
            check_not_removed(self._control().last_known_views, name)
            return Peer("node", name, "node")
        return Peer("client", hello.name[:64], "admin")

    def _peer_of(self, certificate: bytes) -> Peer:
        """Return the peer that a certificate identifies, or raise PermissionDenied."""
        from blockstore.codec.credential import identity_of  # Embedded stores never need this.

        try:
            kind, name = identity_of(certificate)
        except InvalidRequest as error:
            raise PermissionDenied(str(error)) from error
        return self._control().peer_of_certificate(fingerprint_of(certificate), kind, name)

    def check_server(self, address: Address, certificate: bytes) -> None:
        """Verify that the server is the node that the control plane has registered at this address."""
        peer = self._peer_of(certificate)
        record = (
            self._control().last_known_views.node(NodeId(int(peer.name))) if peer.kind == "node" else None
        )
        if record is None or (record.host, record.port) != (address.host, address.port):
            raise PermissionDenied(f"Expected a different node at this address, but reached {peer}.")

    def node_of_key(self, public_key: bytes) -> NodeId | None:
        """Return the ID of the node with this bus public key, or None."""
        return node_of_bus_key(self._control().last_known_views, public_key)
