"""Authentication of certificates and authorization of control plane requests.

A signature of the cluster's authority is not enough to admit a certificate. Its fingerprint must also be
registered, in a node record or in a credential with a role (DESIGN invariant 12). This module performs no
I/O.
"""

from __future__ import annotations

from typing import Literal, cast

from blockstore.codec.access_key import is_access_key
from blockstore.codec.files.control_record import JOIN_PREFIX, NodeRecord
from blockstore.codec.messages import (
    CertificateAccess,
    ChangeArchive,
    ChangeDiskClass,
    ChangeExpiry,
    ChangeMachine,
    ChangeMirror,
    ChangeMirrorSettings,
    ChangeNode,
    ChangePeer,
    ChangePolicy,
    ChangeSite,
    ChangeZone,
    ConfirmNodeKey,
    CreateAccessKey,
    CreateCredential,
    CreateExtendedKey,
    CreateVolume,
    DeleteVolume,
    FetchAccessKey,
    FetchAdmission,
    FetchAuditTrail,
    FetchBucketSettings,
    FetchControlSnapshot,
    FetchDeleteLogging,
    FetchDurability,
    FetchEvents,
    FetchExpiry,
    FetchMirrors,
    FetchMirrorSettings,
    FetchPeerAccess,
    FetchSite,
    FetchStatus,
    FetchView,
    FlattenVolume,
    JoinNode,
    ListArchives,
    ListCredentials,
    ListKeyScopes,
    ListSchedules,
    ListVolumes,
    MuteFact,
    NoteBackup,
    RecordArchiveCheck,
    RecordExpiryRun,
    RecordMirrorReport,
    RegisterNodeKey,
    ReplaceNodes,
    RevokeCredential,
    RotateCredential,
    SetArchiveAccess,
    SetBackupSchedule,
    SetBucketSetting,
    SetDeleteLogging,
    SetSchedule,
    SetSiteRule,
    Transact,
    UnmuteFact,
)
from blockstore.control.state.views import Views
from blockstore.errors import PermissionDenied
from blockstore.runtime.interfaces import Peer
from blockstore.runtime.roles import check_role

Role = Literal["node", "admin", "write", "edit", "read", "join", "mirror"]

_CLIENTS_AND_NODES = frozenset({"read", "edit", "write", "admin", "node", "mirror"})
_CLIENTS = frozenset({"read", "edit", "write", "admin"})
_EDITORS = frozenset({"edit", "write", "admin"})
_WRITERS = frozenset({"write", "admin"})
_ADMINS = frozenset({"admin"})
_NODES = frozenset({"node"})
_JOINERS = frozenset({"join"})

ALLOWED: dict[type, frozenset[str]] = {
    FetchView: _CLIENTS_AND_NODES | _JOINERS,
    ListVolumes: _CLIENTS_AND_NODES,
    ListSchedules: _CLIENTS_AND_NODES,
    FetchStatus: _CLIENTS_AND_NODES,
    FetchDurability: _CLIENTS_AND_NODES,
    FetchEvents: _CLIENTS_AND_NODES,
    FetchAccessKey: _CLIENTS,
    FetchAdmission: _CLIENTS,
    CreateVolume: _EDITORS,
    DeleteVolume: _WRITERS,
    ListArchives: _CLIENTS_AND_NODES,
    RecordArchiveCheck: _WRITERS,
    SetArchiveAccess: _ADMINS,
    ChangeArchive: _WRITERS,
    FlattenVolume: _EDITORS,
    ChangePolicy: _WRITERS,
    SetSchedule: _WRITERS,
    JoinNode: _ADMINS | _JOINERS,
    ReplaceNodes: _ADMINS | _JOINERS,  # `replacement.check_request` limits a join credential to its nodes
    ChangeNode: _ADMINS,
    ChangeZone: _ADMINS,
    ChangeMachine: _ADMINS,
    ChangeDiskClass: _ADMINS,
    CreateCredential: _ADMINS,
    CreateAccessKey: _ADMINS,
    CreateExtendedKey: _ADMINS,
    RevokeCredential: _ADMINS,
    ListCredentials: _ADMINS,
    RotateCredential: _ADMINS,
    RegisterNodeKey: _ADMINS,
    ConfirmNodeKey: _ADMINS,
    FetchAuditTrail: _CLIENTS,
    FetchDeleteLogging: _CLIENTS,
    SetDeleteLogging: _ADMINS,
    FetchBucketSettings: _CLIENTS_AND_NODES,
    SetBucketSetting: _EDITORS,  # `bucket_settings.check_may_change` requires more for some settings
    FetchExpiry: _CLIENTS_AND_NODES,
    ChangeExpiry: _WRITERS | _NODES,
    RecordExpiryRun: _WRITERS | _NODES,
    FetchMirrors: _CLIENTS_AND_NODES,
    FetchPeerAccess: _ADMINS | _NODES,
    ChangePeer: _ADMINS,
    ChangeMirror: _ADMINS,
    RecordMirrorReport: _ADMINS | _NODES,
    FetchSite: _CLIENTS_AND_NODES,
    SetSiteRule: _ADMINS,
    ChangeSite: _ADMINS | _NODES,
    FetchMirrorSettings: _CLIENTS_AND_NODES,
    ChangeMirrorSettings: _ADMINS | _NODES,
    ListKeyScopes: _ADMINS | {"mirror"},
    MuteFact: _ADMINS,
    UnmuteFact: _ADMINS,
    SetBackupSchedule: _ADMINS,
    NoteBackup: _WRITERS | _NODES,
    Transact: _NODES,
    FetchControlSnapshot: _NODES,
}
"""The roles that may send each control plane message."""


def check_allowed(peer: Peer, message: object) -> None:
    """Check that the peer's role permits this type of request."""
    check_role(peer, type(message).__name__, ALLOWED[type(message)])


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
            f"The certificate of client {name!r} (fingerprint {fingerprint[:16]}…) is not registered in "
            "this cluster. If the credential was rotated, use its new file. Otherwise, create a credential "
            "with `blockstore credential create`."
        )
    if record.revoked:
        raise PermissionDenied(f"The credential {record.name!r} has been revoked.")
    if record.name != name:
        raise PermissionDenied(
            f"The client's certificate is registered as credential {record.name!r} but was issued to "
            f"{name!r}. Create a new credential with `blockstore credential create`."
        )
    return Peer("client", record.name, cast(Role, record.role), fingerprint)


def decide_admission(views: Views, question: FetchAdmission) -> CertificateAccess:
    """Decide whether a gateway may admit a certificate. Gateways admit clients only, never nodes."""
    try:
        peer = admit(views, question.fingerprint, "client", question.name)
        check_role(peer, "using a gateway", _CLIENTS)
        return CertificateAccess(peer.role, "")
    except PermissionDenied as error:
        return CertificateAccess("", str(error))


def _admit_node(views: Views, fingerprint: str, name: str) -> Peer:
    """Return the peer for a node certificate, or raise PermissionDenied if it is not registered."""
    record = views.node_by_fingerprint(fingerprint) if fingerprint else None
    if record is None:
        raise PermissionDenied(
            f"The certificate of node {name!r} (fingerprint {fingerprint[:16]}…) is not registered in this "
            "cluster. If the node's key was rotated, this is an outdated copy of its directory: start the "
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


def listed_fingerprints(views: Views) -> frozenset[str]:
    """Return the fingerprints of all certificates that are admitted."""
    records = [record for record in views.credentials() if not record.revoked]
    valid = [record.fingerprint.removeprefix(JOIN_PREFIX) for record in records]
    valid += [previous for record in records for previous, _ in record.overlaps]
    valid += [key.fingerprint for key in views.next_keys()]
    clients = (fingerprint for fingerprint in valid if not is_access_key(fingerprint))
    return frozenset({*clients, *(node.fingerprint for node in views.nodes() if node.fingerprint)})
