"""Messages for the audit trail, erasure and key rotation.

`messages.py` states the rules for all messages and re-exports these.
"""

from __future__ import annotations

from blockstore.codec.wire.control_messages import AccessKeyView, CredentialView, View
from blockstore.codec.wire.general_messages import Ok, Request, WireStruct
from blockstore.codec.wire.volume_messages import Remainder
from blockstore.ids import ChunkId, DiskId, NodeId, RequestId, VolumeId
from blockstore.public import public


@public("blockstore")
class AuditEvent(WireStruct, frozen=True):
    """An entry in the audit trail.

    Attributes:
        number: The control plane revision that stored the event. It is the same on all nodes, and several
            events can share it.
        when: The Unix time of the action.
        node: The ID of the node that carried out the action.
        code: The stable code for this kind of event.
        credential: The name of the credential that authenticated the connection, or `"node 3"` for a node.
            Empty in a store without credentials, and for deletions by a schedule.
        access_key: The S3 access key on whose behalf a gateway acted, or `""`.
        volume: The name of the affected volume, or `""`.
        subject: The affected snapshot, object, file, credential, repository or node, or `""`.
        text: A human-readable description.
    """

    number: int
    when: float
    node: NodeId
    code: str
    credential: str
    access_key: str
    volume: str
    subject: str
    text: str


@public("blockstore")
class AuditTrail(WireStruct, frozen=True, tag=181):
    """Events from the audit trail.

    Attributes:
        events: The events, oldest first.
        next: The value to pass as `after` to get later events.
        dropped_before: Pairs of an event code and a Unix time. Earlier events with that code may have been
            dropped to make room.
    """

    events: tuple[AuditEvent, ...]
    next: int
    dropped_before: tuple[tuple[str, float], ...] = ()


class FetchAuditTrail(Request[AuditTrail], frozen=True, tag=180):
    """A request for a page of the audit events numbered above `after`. An empty filter matches all."""

    after: int = 0
    credential: str = ""  # Also matches the access key.
    volume: str = ""
    code: str = ""


class SetDeleteLogging(Request[View], frozen=True, tag=182):
    """A request to start or stop logging the deleted objects of a bucket or file tree."""

    name: str
    enabled: bool
    request: RequestId


class DeleteLogging(WireStruct, frozen=True, tag=184):
    volumes: tuple[VolumeId, ...]  # The volumes whose deleted objects are logged.


class FetchDeleteLogging(Request[DeleteLogging], frozen=True, tag=183):
    pass


class CredentialRotated(WireStruct, frozen=True, tag=186):
    credential: CredentialView
    access_key: AccessKeyView | None


class RotateCredential(Request[CredentialRotated], frozen=True, tag=185):
    """A request to replace a certificate or an access key's secret, keeping the old one for `overlap` s."""

    name: str
    expected: str  # The current fingerprint. Any other fails the request with PreconditionFailed.
    fingerprint: str  # The new certificate's fingerprint, or "s3:" and a new salt.
    overlap: float
    request: RequestId
    secret: str | None = None  # An access key's new secret. None requests a derived secret.
    lifetime: float | None = None  # In seconds, infinite for no expiry. None keeps it. Sent from level 9.

    def __repr__(self) -> str:
        return f"<RotateCredential {self.name}>"


class RegisterNodeKey(Request[View], frozen=True, tag=187):
    """An idempotent request to admit a node's next certificate and bus key beside its current ones."""

    node: NodeId
    expected: str  # The fingerprint of the node's current certificate.
    certificate: bytes  # DER
    curve_public: bytes  # Z85
    request: RequestId


class ConfirmNodeKey(Request[Ok], frozen=True, tag=188):
    """A request that succeeds once the receiving node has a node's next key in its saved member list."""

    node: NodeId
    fingerprint: str


class ErasurePlan(WireStruct, frozen=True, tag=333):
    """What the control plane knows about all volumes that have had one name. Level 9."""

    volume: VolumeId  # The volume that has the name now, or 0.
    kind: str
    deleted: tuple[VolumeId, ...]  # Those that no clone needs.
    disks: tuple[tuple[DiskId, NodeId, bool], ...]  # Every disk, its node, and whether it is online.
    obstacles: tuple[Remainder, ...]  # What keeps the other deleted volumes.
    external: tuple[Remainder, ...]  # The copies outside the store.


class PlanErasure(Request[ErasurePlan], frozen=True, tag=332):
    """A request for the plan. Fails with NotFound if no volume has ever had the name."""

    name: str


class RecordErasure(Request[Ok], frozen=True, tag=334):
    """A request to add the outcome of an erasure to the audit trail."""

    name: str
    is_complete: bool
    request: RequestId


class DiskContents(WireStruct, frozen=True, tag=336):
    """What a disk's files may hold of some volumes."""

    chunks: tuple[ChunkId, ...]  # A page in ascending order, including unfinished rebuilds.
    lengths: tuple[int, ...]  # For each, the length after which its file is wiped, or -1 if there is none.
    more: bool
    unreadable: tuple[str, ...]  # The files whose content is unknown, relative to the disk's directory.


class InspectDisk(Request[DiskContents], frozen=True, tag=335):
    """A request to finish wiping a disk's freed space, and to list what remains of the volumes."""

    disk: DiskId
    volumes: tuple[VolumeId, ...]
    after: ChunkId | None = None
