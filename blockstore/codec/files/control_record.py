r"""Format of the control plane's records, log commands and snapshots.

A record or command is a format version byte followed by a MessagePack array `[tag, field, …]`. New fields are
only added at the end, with a default. The Raft log checksums commands. A snapshot has its own header:

    offset  bytes  field
         0      8  magic "BSCTRL1\0"
         8      4  format version (1)
        12      4  crc32c of the body
        16      8  length of the body
        24      …  body: MessagePack array (cluster revision, items, remembered requests)

Integers are little endian. The Raft file that contains a snapshot also has a length and checksum; the inner
checksum additionally detects corruption that happened before the file was written.
"""

from __future__ import annotations

import struct
from typing import Final, Literal

import msgspec

from blockstore.codec.checksum import crc32c
from blockstore.codec.decode_errors import MALFORMED
from blockstore.codec.messages import (
    ArchiveView,
    Compare,
    DeliveryState,
    ExpiryRun,
    MirrorReport,
    SettingsBase,
    SiteRule,
    WebhookTarget,
)
from blockstore.errors import Corrupt, UnknownFormat
from blockstore.ids import ChunkId, DiskId, NodeId, RequestId, VolumeId

RECORD_VERSION: Final = 1
SNAPSHOT_VERSION: Final = 1
SNAPSHOT_MAGIC: Final = b"BSCTRL1\0"
_HEADER = struct.Struct("<8sIIQ")
SNAPSHOT_HEADER_BYTES: Final = _HEADER.size
assert SNAPSHOT_HEADER_BYTES == 24


class _Record(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Base class that sets the encoding options."""


class ClusterRecord(_Record, frozen=True, tag=1):
    """Key `cluster`."""

    id: str  # Chosen at random when the cluster is created.
    name: str
    created: float  # Unix time.
    security: str  # "tls" or "plain"
    grant_key: bytes = b""  # Signs grant tokens. Every node has it, and no client does.


class NodeRecord(_Record, frozen=True, tag=2):
    """Key `node/<id>`."""

    node: NodeId
    incarnation: int  # The number of times that the node has started.
    host: str
    port: int
    bus_port: int
    unix: str
    host_id: str
    curve_public: bytes  # Z85
    zone: tuple[str, ...]  # Outermost first: room, rack, host.
    fingerprint: str  # The certificate's fingerprint. Empty without TLS.
    state: str = "active"
    level: int = 0  # The node's feature level. Older releases omit it.
    age: int = 0  # The minimum generation of the node's directories. Older releases omit it.
    machine: str = ""  # Nodes with the same name fail together. Empty if unnamed. Older releases omit it.
    is_encrypted: bool = False  # Older releases omit it.


class DiskRecord(_Record, frozen=True, tag=3):
    """Key `disk/<id>`."""

    disk: DiskId
    node: NodeId
    capacity: int  # bytes
    state: str = "active"
    is_copy: bool = False  # Restored from an older copy and not yet repaired. Older releases omit it.
    file_system: str = ""  # Equal for the disks on one file system. Empty if unknown, and below level 5.
    missing: str = ""  # The disk's directory and why its running node cannot use it. Empty below level 5.
    attachments: int = 0  # How often the disk has returned while its node was running. 0 below level 5.
    is_removing: bool = False  # The disk is drained and then removed. False below level 5.
    disk_class: str = ""  # Only policies of this class use the disk. Empty for none, and below level 5.


class PolicyRecord(_Record, frozen=True, tag=4):
    """Key `policy/<text>`: the placement groups for new chunks of a storage policy."""

    text: str
    groups: tuple[tuple[DiskId, ...], ...]
    topology: int  # Digest of the disks from which the groups were computed.


class JournalChunk(_Record, frozen=True):
    """A journal chunk within a `VolumeRecord`."""

    chunk: ChunkId
    disks: tuple[DiskId, ...]
    length: int  # -1 while open


class UnconfirmedSeal(_Record, frozen=True):
    """A member that was silent when a takeover sealed a journal chunk at a length that no member knew."""

    chunk: ChunkId
    disk: DiskId
    length: int
    lost_bytes: int = 0  # What the member has proved to hold beyond `length`. 0 until it has been checked.


DELETED = "deleted"
"""The kind of a deleted volume that is retained for its clones (`transactions/deleted_parents.py`)."""

POLICY_UNKNOWN, POLICY_DEFAULT, POLICY_CHOSEN = 0, 1, 2
"""The origins of a volume's storage policy (`control/state/default_policies.py`)."""


class VolumeRecord(_Record, frozen=True, tag=5):
    """Key `volume/<id>`."""

    volume: VolumeId
    name: str
    kind: str  # "bucket", "block" or DELETED
    policy: str
    epoch: int
    owner: NodeId  # 0 if there is no owner yet.
    root: bytes | None  # Points to the checkpoint. Opaque to the control plane.
    journal: tuple[JournalChunk, ...]
    created: float  # Unix time.
    target: int = 0  # The durability target in nines, or 0 if there is none.
    unconfirmed: tuple[UnconfirmedSeal, ...] = ()  # Empty below level 6.
    policy_origin: int = POLICY_UNKNOWN  # Older releases drop it when they rewrite the record.


class JournalFloorRecord(_Record, frozen=True, tag=63):
    """Key `floor/<volume id>`: a length that all members of a journal chunk had. Written from level 7 on."""

    chunk: ChunkId  # The record has no effect unless the volume lists this chunk as open.
    length: int


class NameRecord(_Record, frozen=True, tag=6):
    """Key `name/<volume name>`."""

    volume: VolumeId


JOIN_PREFIX: Final = "join:"
"""Prefixes the fingerprint of a join credential, so that older nodes do not recognize the certificate.

They would grant permanent read access to an unknown role.
"""


class CredentialRecord(_Record, frozen=True, tag=7):
    """Key `credential/<name>`: a client certificate or access key (`codec/access_key.py`), and its role."""

    name: str
    role: str  # "admin", "write", "edit", "read" or "join". Prefixed with "s3:" for an access key.
    fingerprint: str
    revoked: bool = False
    buckets: tuple[str, ...] = ()  # The buckets that an access key is limited to. Empty means all.
    node_fingerprint: str = ""  # Role join: the fingerprint of the node certificate.
    ends: float = 0.0  # Role join: the Unix time of expiry.
    node: NodeId = NodeId(0)  # Role join: the node that used the credential, or 0.
    further_fingerprints: tuple[str, ...] = ()  # Role join: unused certificates for the same machine.

    @property
    def overlaps(self) -> tuple[tuple[str, float], ...]:
        """The previous fingerprints that are still admitted, each with the Unix time at which that ends."""
        return ()


class RotatedCredentialRecord(CredentialRecord, frozen=True, tag=40):
    """A credential that has been rotated (`transactions/credential_rotation.py`). Written from level 5 on."""

    previous: tuple[tuple[str, float], ...] = ()

    @property
    def overlaps(self) -> tuple[tuple[str, float], ...]:
        """The previous fingerprints that are still admitted, each with the Unix time at which that ends."""
        return self.previous


class ExtendedKeyRecord(RotatedCredentialRecord, frozen=True, tag=46):
    """An access key with prefixes or a supplied secret (`key_options.py`). Written from level 5."""

    prefixes: tuple[tuple[str, str], ...] = ()  # Pairs of a bucket, which is also in `buckets`, and a prefix.
    sealed: tuple[tuple[str, bytes], ...] = ()  # Fingerprints and their secrets (`codec/sealed_secret.py`).


class ScopedCredentialRecord(RotatedCredentialRecord, frozen=True, tag=81):
    """A certificate that is limited to volumes (`codec/scope.py`). Written from level 8.

    It has its own tag because an older node would ignore an added field and grant the whole cluster.
    """

    scope: tuple[tuple[str, str], ...] = ()


class FetchedSecretRecord(_Record, frozen=True, tag=82):
    """Key `fetched/<access key>/<credential>`: the certificate has fetched a secret. Written from level 8."""

    fingerprint: str  # The access key's fingerprint at that time, which identifies the secret.
    via: str = ""  # See `transactions/fetched_secrets.py`. Nodes below level 9 ignore it, and list the key.


class TermsRecord(_Record, frozen=True, tag=91):
    """Key `terms/<credential>`: see `transactions/credential_terms.py`. Written from level 9."""

    created: float = 0.0  # Unix time. 0 for a credential from before level 9.
    secrets: Literal["", "gateway", "inherited"] = ""  # Why a certificate may fetch secrets, if it may.
    trees: tuple[str, ...] = ()  # The file trees of an access key. Each is also in its `buckets`.
    lifetime: float = 0.0  # The seconds for which a rotation renews the credential. 0 if it never expires.
    ends: float = 0.0  # Unix time, or 0.
    has_expired: bool = False  # The credential was revoked because it had reached `ends`.


class LastUseRecord(_Record, frozen=True, tag=92):
    """Key `used/<credential>`: about when the credential was last used. Written from level 9."""

    when: float  # Unix time.


class LimitRecord(_Record, frozen=True, tag=83):
    """Key `limit/<pattern>`: a limit on the volumes with matching names. Written from level 8."""

    pattern: str
    n_bytes: int | None
    n_volumes: int | None
    is_reached: bool = False  # The leader has found at least `n_bytes` in use, so owners refuse growth.
    headroom: int | None = 0  # The bytes that clients may buffer. None if the limit is far away.
    is_crowded: bool = False  # What undo keeps fills the rest, and must give way. Level 9.


class ReplacementGrantRecord(_Record, frozen=True, tag=48):
    """Key `replacement-grant/<name>`: the nodes that a join credential may replace. Written from level 6."""

    fingerprint: str  # A later credential of the same name has another.
    nodes: tuple[NodeId, ...]


class CounterRecord(_Record, frozen=True, tag=8):
    """Key `counter/<what>`: the next ID to allocate."""

    next: int


class DeletedVolumeRecord(_Record, frozen=True, tag=9):
    """Key `deleted/<id>`: a permanent tombstone that makes nodes reclaim the volume's fragments."""

    volume: VolumeId
    name: str


class CloneBase(_Record, frozen=True):
    """A volume whose chunks a clone may reference, and the anchor that pins them."""

    volume: VolumeId
    anchor: int


class CloneRecord(_Record, frozen=True, tag=10):
    """Key `clone/<id>`: marks a volume that may reference other volumes' chunks.

    The bases retain those chunks until this record is deleted.
    """

    volume: VolumeId
    parent: str  # The parent's name at the time of cloning.
    snapshot: str
    bases: tuple[CloneBase, ...]  # The parent first, then the parent's bases.
    flatten: bool = False  # Flattening was requested.


class AuthorityRecord(_Record, frozen=True, tag=11):
    """Key `authority/<fingerprint>`: an additional CA, created after the original CA key was lost."""

    certificate: str  # PEM


class EvictionRecord(_Record, frozen=True, tag=70):
    """Key `eviction/<node id>`: a node that is or recently was unable to serve. From feature level 6."""

    node: NodeId
    cause: str = ""  # One of `control.health.impairments.CAUSES`. Empty once the node has been readmitted.
    since: float = 0.0  # Unix time of the last eviction.
    count: int = 0  # The number of recent evictions.


class MuteRecord(_Record, frozen=True, tag=30):
    """Key `mute/<code> <subject>`: a muted health check."""

    code: str
    subject: str  # A node ID, disk ID or name. Empty matches every subject.
    by: str  # the credential's name
    until: float  # Unix time.
    seconds: float  # The requested duration.


class ScheduleRecord(_Record, frozen=True, tag=12):
    """Key `schedule/<volume id>`: a volume's snapshot schedule and retention rules."""

    volume: VolumeId
    keep: str  # rules, like "hourly=24 daily=14"
    zone: str  # A time zone, such as "Europe/Berlin".
    minute: int  # Minutes after midnight.
    since: float  # Unix time. Earlier slots do not count as missed.


class BackupScheduleRecord(_Record, frozen=True, tag=13):
    """Key `repository/<place>`: a schedule for backing up the whole store to a repository."""

    place: str  # a directory, or s3://BUCKET/PREFIX
    keep: str
    zone: str
    minute: int
    since: float  # Unix time.
    node: NodeId  # The node that runs the backups, or 0 for the current leader.
    secret: str  # Unlocks the repository.
    environment: tuple[tuple[str, str], ...] = ()  # for S3


class BackupRunRecord(_Record, frozen=True, tag=14):
    """Key `backup-run/<place>`: the last scheduled backup, which decides when the next one starts."""

    place: str
    slot: float  # The scheduled time.
    finished: float
    error: str  # Empty on success.


class BackupOutcomeRecord(_Record, frozen=True, tag=90):
    """Key `backup-outcome/<volumes>@<repository>`: how the last run ended, and whether one runs. Level 9."""

    repository: str
    volumes: str  # Describes the named volumes. Empty for all.
    state: str  # "none", "succeeded", "failed" or "interrupted"
    error: str
    finished: float  # Unix time.
    succeeded: float  # The end of the last successful run, or 0.
    run: int = 0  # The ID of the last run that reported its end.
    renewed: float = 0.0  # The time of the last report of a run that has not ended, or 0.


class BackupLocksRecord(_Record, frozen=True, tag=80):
    """Key `backup-locks/<repository>`: why the last backup could not extend the locks. Level 7."""

    repository: str
    problem: str
    reported: float  # Unix time.


class BackupRecord(_Record, frozen=True, tag=15):
    """Key `backup/<volume id>`: the volume's latest backup in a repository."""

    volume: VolumeId
    place: str
    taken: float  # Unix time.


class NodeKeyRecord(_Record, frozen=True, tag=41):
    """Key `next-key/<node id>`: the keys that a node is about to switch to. Written from level 5 on."""

    node: NodeId
    fingerprint: str
    curve_public: bytes  # Z85


class AuditRecord(_Record, frozen=True, tag=42):
    """Key `audit-<log>/<unique>`: an event (`control/state/audit_trail.py`). Written from level 5 on."""

    when: float  # Unix time.
    node: NodeId
    code: str
    credential: str
    access_key: str = ""
    volume: str = ""
    subject: str = ""
    detail: str = ""


class RestoreRun(_Record, frozen=True):
    """The identity of a restore that has an audit event, within an `AuditMarkRecord`."""

    session: int
    actor: str  # The credential and the access key.
    safety: int  # The sequence of the newest safety snapshot, or 0.
    at: int  # The sequence of the restored snapshot, or 0 if it is unknown.
    began: float  # Unix time.


class AuditMarkRecord(_Record, frozen=True, tag=43):
    """Key `audited/<volume id>`: how much of a journal is in the audit trail. Written from level 5 on."""

    position: tuple[int, int, int]  # The epoch and sequence of a journal record, and the index of its event.
    runs: tuple[RestoreRun, ...] = ()


class DeleteLoggingRecord(_Record, frozen=True, tag=44):
    """Key `log-deletes/<volume id>`: the volume's deletions are audited. Written from level 5 on."""

    volume: VolumeId


class GuardRecord(_Record, frozen=True, tag=71):
    """Key `guard/<volume id>`: the bucket may have versions or locks. Written from level 6 on."""

    volume: VolumeId
    guard: int  # GUARD_VERSIONED or GUARD_LOCKED


class BucketSettingRecord(_Record, frozen=True, tag=45):
    """Key `setting/<volume id>/<name>`: an S3 setting of a bucket. Written from level 5 on."""

    volume: VolumeId
    name: str
    value: str  # JSON text that only gateways interpret.
    is_disabled: bool = False  # Restored by a rebuild. It has no effect until it is set again.


class ExpiryRecord(_Record, frozen=True, tag=47):
    """Key `expiry/<volume id>`: the confirmation and last pass of expiry rules. Written from level 5 on."""

    volume: VolumeId
    digest: bytes  # The digest of the confirmed rules. Empty if none are confirmed.
    has_rules: bool  # False while the record is kept only to clean up after removed rules.
    since: float  # Unix time. The first daily pass is at the next midnight UTC.
    last_run: ExpiryRun | None = None


class PeerRecord(_Record, frozen=True, tag=53):
    """Key `peer/<name>`: another cluster that volumes are mirrored with. Written from level 5 on."""

    name: str
    address: str  # tcp://host:port[,host:port…]
    credential: bytes  # A secret PEM bundle. Empty if the peer does not use TLS.
    bytes_per_second: int  # The rate limit, or 0 for none.
    node: NodeId  # The node that runs the copier, or 0 for the current leader.

    def __repr__(self) -> str:
        return f"PeerRecord({self.name!r}, {self.address!r})"


class MirrorRecord(_Record, frozen=True, tag=54):
    """Key `mirror/<volume id>`: pairs the volume with a volume of a peer. Written from level 5 on."""

    volume: VolumeId
    peer: str
    remote: str  # The volume's name at the peer.
    interval_seconds: float
    since: float  # Unix time.
    report: MirrorReport | None = None
    delete_snapshots_after: float | None = None  # In seconds. Set from level 6 on.


class SiteRecord(_Record, frozen=True, tag=55):
    """Key `site/<peer>`: all new volumes of the peer are mirrored. Written from level 6 on."""

    peer: str
    rule: SiteRule
    failures: tuple[tuple[str, str], ...] = ()  # The volumes that cannot be mirrored, and why.


class PairingRecord(_Record, frozen=True, tag=56):
    """Key `pairing/<peer>/<remote>`: the peer's volume is not new to this site. Written from level 6 on."""

    peer: str
    remote: str
    pending: VolumeId = VolumeId(0)  # The volume that was created as its mirror and is not paired yet.


class SettingsBaseRecord(_Record, frozen=True, tag=57):
    """Key `settings-base/<volume id>`: which settings were copied. Written from level 6 on."""

    volume: VolumeId
    base: SettingsBase


class ArchiveRecord(_Record, frozen=True, tag=59):
    """Key `archive/<volume name>`: an archived volume (`transactions/archives.py`). Written from level 5."""

    archive: ArchiveView


class ArchiveCheckRecord(_Record, frozen=True, tag=61):
    """Key `archive-check/<volume name>`: what the checks of an archive have found. From level 6 on."""

    backup_name: str
    verified: float  # when the archive was last found intact, or 0
    attempted: float = 0.0
    outcome: str = ""  # of the last attempt
    detail: str = ""
    missing: str = ""  # why the archive counts as missing
    damage: str = ""
    needs_reading: bool = False  # only a check that reads all data clears the damage


class ArchiveAccessRecord(_Record, frozen=True, tag=62):
    """Key `archive-access/<repository>`: what `archive watch` has stored. From level 6 on."""

    node: NodeId  # 0 for the leader
    secret: str
    environment: tuple[tuple[str, str], ...]


class WebhookRecord(_Record, frozen=True, tag=93):
    """Key `webhook/<name>`: a receiver of events. Written from level 9."""

    name: str
    target: WebhookTarget


class DeliveriesRecord(_Record, frozen=True, tag=94):
    """Key `deliveries/<volume id>`: the errors of a volume's webhook subscriptions. Written from level 9."""

    states: tuple[DeliveryState, ...]


ControlRecord = (
    ClusterRecord
    | NodeRecord
    | DiskRecord
    | PolicyRecord
    | VolumeRecord
    | NameRecord
    | CredentialRecord
    | CounterRecord
    | DeletedVolumeRecord
    | CloneRecord
    | AuthorityRecord
    | ScheduleRecord
    | BackupScheduleRecord
    | BackupRunRecord
    | BackupOutcomeRecord
    | BackupLocksRecord
    | BackupRecord
    | MuteRecord
    | EvictionRecord
    | RotatedCredentialRecord
    | ExtendedKeyRecord
    | ScopedCredentialRecord
    | FetchedSecretRecord
    | TermsRecord
    | LastUseRecord
    | LimitRecord
    | ReplacementGrantRecord
    | NodeKeyRecord
    | AuditRecord
    | AuditMarkRecord
    | JournalFloorRecord
    | DeleteLoggingRecord
    | GuardRecord
    | BucketSettingRecord
    | ArchiveRecord
    | ArchiveCheckRecord
    | ArchiveAccessRecord
    | ExpiryRecord
    | PeerRecord
    | MirrorRecord
    | SiteRecord
    | PairingRecord
    | SettingsBaseRecord
    | WebhookRecord
    | DeliveriesRecord
)


class Transaction(_Record, frozen=True, tag=50):
    """An atomic update that applies only if all comparisons hold, and at most once per request ID."""

    request: RequestId
    compares: tuple[Compare, ...]
    puts: tuple[tuple[str, bytes], ...]
    deletes: tuple[str, ...] = ()


class SnapshotItem(_Record, frozen=True):
    key: str
    value: bytes
    modified: int


class SnapshotContent(_Record, frozen=True):
    """The complete control plane state. It is byte-identical on all nodes at the same log index."""

    revision: int
    items: tuple[SnapshotItem, ...]  # in key order
    requests: tuple[tuple[RequestId, int], ...]  # Applied requests and their revisions, oldest first.


_encoder = msgspec.msgpack.Encoder()
_record_decoder: msgspec.msgpack.Decoder[ControlRecord] = msgspec.msgpack.Decoder(ControlRecord)
_command_decoder = msgspec.msgpack.Decoder(Transaction)
_snapshot_decoder = msgspec.msgpack.Decoder(SnapshotContent)


def encode_record(record: ControlRecord) -> bytes:
    return bytes((RECORD_VERSION,)) + _encoder.encode(record)


def decode_record[R: ControlRecord](value: bytes, kind: type[R], key: str) -> R:
    """Decode the record stored under `key`.

    Raises Corrupt if it is malformed or not of type `kind`, and UnknownFormat for another version.
    """
    try:
        record = _record_decoder.decode(_body(value, f"The control plane record {key!r}"))
    except MALFORMED as error:
        raise Corrupt(f"The control plane record {key!r}", str(error)) from error
    if not isinstance(record, kind):
        raise Corrupt(
            f"The control plane record {key!r}", f"expected {kind.__name__}, found {type(record).__name__}"
        )
    return record


def encode_command(command: Transaction) -> bytes:
    return bytes((RECORD_VERSION,)) + _encoder.encode(command)


def decode_command(content: bytes) -> Transaction:
    try:
        return _command_decoder.decode(_body(content, "A control plane command"))
    except MALFORMED as error:
        raise Corrupt("A control plane command", str(error)) from error


def encode_snapshot(content: SnapshotContent) -> bytes:
    body = _encoder.encode(content)
    return _HEADER.pack(SNAPSHOT_MAGIC, SNAPSHOT_VERSION, crc32c(body), len(body)) + body


def decode_snapshot(data: bytes) -> SnapshotContent:
    description = "A control plane snapshot"
    if len(data) < SNAPSHOT_HEADER_BYTES:
        raise Corrupt(description, f"the header is truncated at {len(data)} bytes")
    magic, version, crc, length = _HEADER.unpack_from(data)
    if magic != SNAPSHOT_MAGIC:
        raise Corrupt(description, "wrong magic number")
    if version != SNAPSHOT_VERSION:
        raise UnknownFormat(description, version, SNAPSHOT_VERSION)
    body = memoryview(data)[SNAPSHOT_HEADER_BYTES:]
    if len(body) != length:
        raise Corrupt(description, f"the body has {len(body)} bytes instead of {length}")
    if crc32c(body) != crc:
        raise Corrupt(description, "checksum mismatch")
    try:
        return _snapshot_decoder.decode(body)
    except MALFORMED as error:
        raise Corrupt(description, str(error)) from error


def _body(content: bytes, description: str) -> memoryview:
    """Check the leading version byte and return the bytes after it."""
    if not content:
        raise Corrupt(description, "it is empty")
    if content[0] != RECORD_VERSION:
        raise UnknownFormat(description, content[0], RECORD_VERSION)
    return memoryview(content)[1:]
