"""Authentication of the certificates of clients and nodes.

A signature of the cluster's authority is not enough to admit a certificate. Its fingerprint must also be
registered, in a node record or in a credential with a role (invariant 12). This module performs no
I/O.
"""

from __future__ import annotations

from typing import Literal, cast

from blockstore.codec.access_key import is_access_key
from blockstore.codec.files.control_record import JOIN_PREFIX, NodeRecord, ScopedCredentialRecord
from blockstore.codec.messages import CertificateAccess, FetchAdmission
from blockstore.codec.scope import RANKS
from blockstore.control.state.scopes import find_scope, require_name, require_volume
from blockstore.control.state.terms import find_terms
from blockstore.control.state.views import Views
from blockstore.errors import PermissionDenied
from blockstore.ids import NodeId
from blockstore.runtime.interfaces import Peer
from blockstore.runtime.roles import check_role

Role = Literal["node", "admin", "write", "edit", "read", "join", "mirror"]

CLIENTS = frozenset({"read", "edit", "write", "admin"})


def admit(views: Views, fingerprint: str, kind: str, name: str) -> Peer:
    """Return the peer that a certificate identifies. `kind` and `name` are the certificate's own claims.

    Raises:
        PermissionDenied: The certificate is not registered, is revoked or was issued to another name.
    """
    if kind == "node":
        return _admit_node(views, fingerprint, name)
    record = views.credential_by_fingerprint(fingerprint)
    if record is None or is_access_key(record.fingerprint):
        raise PermissionDenied(
            f"The certificate of client {name!r} (fingerprint {fingerprint[:16]}…) is not registered in this "
            "cluster."
        ).with_remedy(
            "If the credential was rotated, use its new file. Otherwise, create a credential with "
            "`blockstore credential create`."
        )
    if record.revoked:
        how = "expired" if find_terms(views, record.name).has_expired else "been revoked"
        raise PermissionDenied(f"The credential {record.name!r} has {how}.")
    if record.name != name:
        raise PermissionDenied(
            f"The client's certificate is registered as credential {record.name!r} but was issued to "
            f"{name!r}."
        ).with_remedy("Create a new credential with `blockstore credential create`.")
    is_scoped = isinstance(record, ScopedCredentialRecord)
    return Peer("client", record.name, cast(Role, record.role), fingerprint, is_scoped)


def decide_admission(views: Views, question: FetchAdmission) -> CertificateAccess:
    """Decide whether a gateway may admit a certificate. Gateways admit clients only, never nodes."""
    try:
        peer = admit(views, question.fingerprint, "client", question.name)
        check_role(peer, "using a gateway", CLIENTS)
        if not peer.is_scoped:
            return CertificateAccess(peer.role, "")
        if not question.knows_scopes:  # The gateway would apply the role to every device.
            raise PermissionDenied(
                f"The credential {peer.name!r} is limited to some volumes, which the release of this gateway "
                "cannot enforce. Upgrade the gateway."
            )
        roles: list[str] = [peer.role]
        if question.device is not None:
            roles.append(require_name(views, peer, question.device))
        if question.volume:
            roles.append(require_volume(views, peer, question.volume))
        return CertificateAccess(min(roles, key=RANKS.__getitem__), "", find_scope(views, peer))
    except PermissionDenied as error:
        return CertificateAccess("", str(error))


def _admit_node(views: Views, fingerprint: str, name: str) -> Peer:
    """Return the peer for a node certificate, or raise PermissionDenied if it is not registered."""
    record = views.node_by_fingerprint(fingerprint) if fingerprint else None
    if record is None:
        raise PermissionDenied(
            f"The certificate of node {name!r} (fingerprint {fingerprint[:16]}…) is not registered in this "
            "cluster. If the node joined while this peer was down, wait until the peer has caught up. "
            "If the node's key was rotated, this is an outdated copy of its directory: start the "
            "node from the current one. Otherwise, add the node with `blockstore cluster join`."
        )
    if name.isdecimal() and int(name) != record.node:
        raise PermissionDenied(
            f"The certificate is registered for node {record.node} but was issued to node {name}."
        )
    return Peer("node", str(record.node), "node", fingerprint)


def is_own_certificate(views: Views, record: NodeRecord, fingerprint: str) -> bool:
    """Return True unless `fingerprint` differs from the node's current and next certificate."""
    if (next_key := views.next_key(record.node)) is not None and next_key.fingerprint == fingerprint:
        return True
    return not fingerprint or record.fingerprint in ("", fingerprint)


def check_not_removed(views: Views, name: str) -> None:
    """Reject a removed node by its name. IDs only grow, so an unassigned one may have just joined."""
    node = NodeId(int(name[:20]))
    members = [record.node for record in views.nodes()]
    # The members that a starting node remembers include no counter.
    if node not in members and node < max([views.next_id("node"), *members]):
        raise PermissionDenied(f"Node {node} has been removed from this cluster.")


def listed_fingerprints(views: Views) -> frozenset[str]:
    """Return the fingerprints of all certificates that are admitted."""
    records = [record for record in views.credentials() if not record.revoked]
    valid = [record.fingerprint.removeprefix(JOIN_PREFIX) for record in records]
    valid += [previous for record in records for previous, _ in record.overlaps]
    valid += [key.fingerprint for key in views.next_keys()]
    clients = (fingerprint for fingerprint in valid if not is_access_key(fingerprint))
    return frozenset({*clients, *(node.fingerprint for node in views.nodes() if node.fingerprint)})
