"""Typed, read-only access to the records of the control plane state.

Each record is decoded once per revision of its key, so frequent reads cost only a dictionary lookup. Lists
of records are updated from the keys that changed (`indexes.py`).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any, cast

from msgspec.structs import replace

from blockstore.codec.feature_level import LEVEL_MIN
from blockstore.codec.files.control_record import (
    JOIN_PREFIX,
    ArchiveAccessRecord,
    ArchiveCheckRecord,
    ArchiveRecord,
    AuditMarkRecord,
    AuthorityRecord,
    BackupLocksRecord,
    BackupOutcomeRecord,
    BackupRecord,
    BackupRunRecord,
    BackupScheduleRecord,
    CloneRecord,
    ClusterRecord,
    ControlRecord,
    CounterRecord,
    CredentialRecord,
    DeletedVolumeRecord,
    DeleteLoggingRecord,
    DeliveriesRecord,
    DiskRecord,
    EvictionRecord,
    ExpiryRecord,
    FetchedSecretRecord,
    GuardRecord,
    JournalFloorRecord,
    LastUseRecord,
    LimitRecord,
    MirrorRecord,
    MuteRecord,
    NameRecord,
    NodeKeyRecord,
    NodeRecord,
    PairingRecord,
    PeerRecord,
    PolicyRecord,
    ReplacementGrantRecord,
    ScheduleRecord,
    SettingsBaseRecord,
    SiteRecord,
    TermsRecord,
    VolumeRecord,
    WebhookRecord,
    decode_record,
)
from blockstore.codec.messages import NO_GUARD, ArchiveView, NodeView, VolumeView
from blockstore.control.state.indexes import CloneIndex, RecordIndex, VolumeIndex
from blockstore.control.state.machine import ControlState, VersionedValue
from blockstore.errors import NotFound
from blockstore.ids import DiskId, NodeId, VolumeId

CLUSTER = "cluster"


def node_key(node: NodeId) -> str:
    return f"node/{node:08d}"


def disk_key(disk: DiskId) -> str:
    return f"disk/{disk:08d}"


def eviction_key(node: NodeId) -> str:
    return f"eviction/{node:08d}"


def policy_key(text: str) -> str:
    return f"policy/{text}"


def volume_key(volume: VolumeId) -> str:
    return f"volume/{volume:08d}"


def deleted_key(volume: VolumeId) -> str:
    """Return the key of a deleted volume's tombstone."""
    return f"deleted/{volume:08d}"


def clone_key(volume: VolumeId) -> str:
    return f"clone/{volume:08d}"


def schedule_key(volume: VolumeId) -> str:
    """Return the key of a volume's snapshot schedule."""
    return f"schedule/{volume:08d}"


def repository_key(repository: str) -> str:
    """Return the key of a repository's backup schedule."""
    return f"repository/{repository}"


def backup_run_key(repository: str) -> str:
    """Return the key of the result of the last scheduled backup to a repository."""
    return f"backup-run/{repository}"


def backup_outcome_key(repository: str, volumes: str) -> str:
    return f"backup-outcome/{volumes}@{repository}"


def backup_locks_key(repository: str) -> str:
    return f"backup-locks/{repository}"


def backup_key(volume: VolumeId) -> str:
    """Return the key of the record of a volume's latest backup."""
    return f"backup/{volume:08d}"


def archive_access_key(repository: str) -> str:
    return f"archive-access/{repository}"


def archive_check_key(name: str) -> str:
    return f"archive-check/{name}"


def archive_key(name: str) -> str:
    """Return the key of the archive of the volume with this name."""
    return f"archive/{name}"


def name_key(name: str) -> str:
    """Return the key that maps a volume name to its ID."""
    return f"name/{name}"


def credential_key(name: str) -> str:
    return f"credential/{name}"


def terms_key(credential: str) -> str:
    return f"terms/{credential}"


def last_use_key(credential: str) -> str:
    return f"used/{credential}"


def fetched_secret_key(access_key: str, credential: str) -> str:
    """Return the key that records that a certificate has fetched the secret of an access key."""
    return f"fetched/{access_key}/{credential}"


def limit_key(pattern: str) -> str:
    return f"limit/{pattern}"


def replacement_grant_key(name: str) -> str:
    return f"replacement-grant/{name}"


def next_key_key(node: NodeId) -> str:
    """Return the key of the certificate and bus key that a node is about to switch to."""
    return f"next-key/{node:08d}"


def floor_key(volume: VolumeId) -> str:
    """Return the key of the recorded floor of a volume's open journal chunk."""
    return f"floor/{volume:08d}"


def audit_mark_key(volume: VolumeId) -> str:
    """Return the key of the position up to which a volume's journal is in the audit trail."""
    return f"audited/{volume:08d}"


def delete_logging_key(volume: VolumeId) -> str:
    """Return the key that exists while a volume's deletions are logged."""
    return f"log-deletes/{volume:08d}"


def guard_key(volume: VolumeId) -> str:
    return f"guard/{volume:08d}"


def bucket_setting_key(volume: VolumeId, name: str) -> str:
    return f"setting/{volume:08d}/{name}"


def expiry_key(volume: VolumeId) -> str:
    """Return the key of the confirmation and last pass of a bucket's expiry rules."""
    return f"expiry/{volume:08d}"


def peer_key(name: str) -> str:
    return f"peer/{name}"


def mirror_key(volume: VolumeId) -> str:
    return f"mirror/{volume:08d}"


def site_key(peer: str) -> str:
    return f"site/{peer}"


def pairing_key(peer: str, remote: str) -> str:
    return f"pairing/{peer}/{remote}"


def settings_base_key(volume: VolumeId) -> str:
    return f"settings-base/{volume:08d}"


def webhook_key(name: str) -> str:
    return f"webhook/{name}"


def deliveries_key(volume: VolumeId) -> str:
    return f"deliveries/{volume:08d}"


def authority_key(fingerprint: str) -> str:
    """Return the key of a trusted certificate authority."""
    return f"authority/{fingerprint}"


def mute_key(code: str, subject: str) -> str:
    """Return the key of a muted health check."""
    return f"mute/{code} {subject}"


def counter_key(name: str) -> str:
    """Return the key of an ID counter."""
    return f"counter/{name}"


def machine_name(node: NodeId, recorded: str) -> str:
    """Return the recorded machine name, or one for this node alone. Recorded names contain no spaces."""
    return recorded or f"node {node}"


def is_to_flatten(views: Views, clone: CloneRecord) -> bool:
    """Return True if flattening was requested, or if one of the clone's bases has been deleted."""
    return clone.flatten or any(views.deleted_volume(base.volume) is not None for base in clone.bases)


def node_view(views: Views, node: NodeRecord, is_live: bool) -> NodeView:
    """Return what clients need to reach and authenticate a node."""
    disks = tuple(disk.disk for disk in views.disks_of(node.node))
    return NodeView(
        node.node, node.host, node.port, node.unix, node.host_id, node.zone, is_live, disks, node.fingerprint,
        node.machine, node.is_encrypted,
    )  # fmt: skip


def volume_view(views: Views, volume: VolumeRecord) -> VolumeView:
    """Describe a volume to clients."""
    return _volume_view(views, volume, views.clone(volume.volume))


def volume_views(views: Views, kind: str = "") -> tuple[VolumeView, ...]:
    """Describe all volumes to clients, or those of one kind."""
    clones = {clone.volume: clone for clone in views.clones()}
    volumes = (volume for volume in views.volumes() if not kind or volume.kind == kind)
    return tuple(_volume_view(views, volume, clones.get(volume.volume)) for volume in volumes)


def _volume_view(views: Views, volume: VolumeRecord, clone: CloneRecord | None) -> VolumeView:
    return VolumeView(
        volume.volume, volume.name, volume.kind, volume.policy, volume.epoch, volume.owner,
        "" if clone is None else f"{clone.parent}@{clone.snapshot}",
        clone is not None and is_to_flatten(views, clone), volume.target,
        () if clone is None else tuple(base.volume for base in clone.bases), created=volume.created,
    )  # fmt: skip


@dataclass(frozen=True, slots=True)
class AddressOverride:
    """The new address of a node after the stopped cluster was readdressed.

    It overrides the node's record until the node announces itself, which is only possible once peers connect.
    """

    incarnation: int  # its last run at the previous address
    host: str
    port: int
    bus_port: int


NO_ADDRESS_OVERRIDES: Mapping[NodeId, AddressOverride] = MappingProxyType({})


class Views:
    """Typed readers that always reflect the current contents of one state."""

    def __init__(
        self, state: ControlState, moved: Mapping[NodeId, AddressOverride] = NO_ADDRESS_OVERRIDES
    ) -> None:
        self.state = state
        self._moved = moved
        self._decoded: dict[str, tuple[VersionedValue, ControlRecord]] = {}
        self._volumes, self._clones = VolumeIndex(), CloneIndex()
        self._indexes: dict[str, RecordIndex[Any]] = {}
        self._needed: tuple[object, object, frozenset[VolumeId]] = None, None, frozenset()
        self._derived: dict[Callable[[Views], object], tuple[tuple[int, ...], object]] = {}

    @property
    def revision(self) -> int:
        return self.state.revision

    def modified(self, key: str) -> int:
        """Return the revision that last changed `key`, or 0 if it does not exist."""
        return self.state.modified(key)

    # --- single records

    def cluster(self) -> ClusterRecord:
        """Return the cluster record, or raise NotFound if this node has no state yet."""
        record = self._find(CLUSTER, ClusterRecord)
        if record is None:
            raise NotFound("cluster record, because this node has not received the control plane state yet")
        return record

    def cluster_id(self) -> str:
        """Return the cluster ID, or "" if this node has not received the state yet."""
        record = self._find(CLUSTER, ClusterRecord)
        return "" if record is None else record.id

    def node(self, node: NodeId) -> NodeRecord | None:
        """Return a node's record with any address override applied, or None."""
        record = self._find(node_key(node), NodeRecord)
        return record if record is None or not self._moved else self._with_current_address(record)

    def _with_current_address(self, record: NodeRecord) -> NodeRecord:
        """Apply a node's address override, unless the record is from a later incarnation."""
        moved = self._moved.get(record.node)
        if moved is None or record.incarnation > moved.incarnation:
            return record
        return replace(record, host=moved.host, port=moved.port, bus_port=moved.bus_port)

    def disk(self, disk: DiskId) -> DiskRecord | None:
        return self._find(disk_key(disk), DiskRecord)

    def policy(self, text: str) -> PolicyRecord | None:
        """Return the record of the storage policy with this text, or None."""
        return self._find(policy_key(text), PolicyRecord)

    def volume(self, volume: VolumeId) -> VolumeRecord | None:
        return self._find(volume_key(volume), VolumeRecord)

    def volume_by_name(self, name: str) -> VolumeRecord | None:
        record = self._find(name_key(name), NameRecord)
        return None if record is None else self.volume(record.volume)

    def clone(self, volume: VolumeId) -> CloneRecord | None:
        """Return the volume's clone record, or None if it depends on no other volume."""
        return self._find(clone_key(volume), CloneRecord)

    def deleted_volume(self, volume: VolumeId) -> DeletedVolumeRecord | None:
        """Return the tombstone of a deleted volume, or None."""
        return self._find(deleted_key(volume), DeletedVolumeRecord)

    def schedule(self, volume: VolumeId) -> ScheduleRecord | None:
        """Return the volume's snapshot schedule, or None."""
        return self._find(schedule_key(volume), ScheduleRecord)

    def backup(self, volume: VolumeId) -> BackupRecord | None:
        """Return the record of the volume's latest backup, or None."""
        return self._find(backup_key(volume), BackupRecord)

    def archive(self, name: str) -> ArchiveView | None:
        """Return the archive of the volume with this name, or None."""
        record = self._find(archive_key(name), ArchiveRecord)
        return None if record is None else record.archive

    def archive_check(self, name: str) -> ArchiveCheckRecord | None:
        return self._find(archive_check_key(name), ArchiveCheckRecord)

    def archive_access(self, repository: str) -> ArchiveAccessRecord | None:
        return self._find(archive_access_key(repository), ArchiveAccessRecord)

    def archive_accesses(self) -> tuple[ArchiveAccessRecord, ...]:
        return self._all("archive-access/", ArchiveAccessRecord)

    def backup_outcome(self, repository: str, volumes: str) -> BackupOutcomeRecord | None:
        return self._find(backup_outcome_key(repository, volumes), BackupOutcomeRecord)

    def backup_run(self, repository: str) -> BackupRunRecord | None:
        """Return the result of the last scheduled backup to a repository, or None."""
        return self._find(backup_run_key(repository), BackupRunRecord)

    def backup_schedule(self, repository: str) -> BackupScheduleRecord | None:
        """Return the backup schedule of a repository, or None."""
        return self._find(repository_key(repository), BackupScheduleRecord)

    def expiry(self, volume: VolumeId) -> ExpiryRecord | None:
        """Return the expiry record of a bucket, or None."""
        return self._find(expiry_key(volume), ExpiryRecord)

    def peer(self, name: str) -> PeerRecord | None:
        return self._find(peer_key(name), PeerRecord)

    def mirror(self, volume: VolumeId) -> MirrorRecord | None:
        return self._find(mirror_key(volume), MirrorRecord)

    def site(self, peer: str) -> SiteRecord | None:
        return self._find(site_key(peer), SiteRecord)

    def webhook(self, name: str) -> WebhookRecord | None:
        return self._find(webhook_key(name), WebhookRecord)

    def deliveries_of(self, volume: VolumeId) -> DeliveriesRecord | None:
        return self._find(deliveries_key(volume), DeliveriesRecord)

    def pairing(self, peer: str, remote: str) -> PairingRecord | None:
        return self._find(pairing_key(peer, remote), PairingRecord)

    def settings_base(self, volume: VolumeId) -> SettingsBaseRecord | None:
        return self._find(settings_base_key(volume), SettingsBaseRecord)

    def credential(self, name: str) -> CredentialRecord | None:
        return self._find(credential_key(name), CredentialRecord)

    def terms(self, credential: str) -> TermsRecord | None:
        return self._find(terms_key(credential), TermsRecord)

    def last_use(self, credential: str) -> LastUseRecord | None:
        return self._find(last_use_key(credential), LastUseRecord)

    def fetched_secret(self, access_key: str, credential: str) -> FetchedSecretRecord | None:
        return self._find(fetched_secret_key(access_key, credential), FetchedSecretRecord)

    def limit(self, pattern: str) -> LimitRecord | None:
        return self._find(limit_key(pattern), LimitRecord)

    def next_key(self, node: NodeId) -> NodeKeyRecord | None:
        """Return the keys that a node is about to switch to, or None."""
        return self._find(next_key_key(node), NodeKeyRecord)

    def replacement_grant(self, name: str) -> ReplacementGrantRecord | None:
        return self._find(replacement_grant_key(name), ReplacementGrantRecord)

    def floor(self, volume: VolumeId) -> JournalFloorRecord | None:
        """Return the last floor that was recorded for a volume's journal, or None."""
        return self._find(floor_key(volume), JournalFloorRecord)

    def audit_mark(self, volume: VolumeId) -> AuditMarkRecord | None:
        """Return the position up to which a volume's journal is in the audit trail, or None."""
        return self._find(audit_mark_key(volume), AuditMarkRecord)

    def guard(self, volume: VolumeId) -> int:
        """Return what protects a volume against deletion."""
        record = self._find(guard_key(volume), GuardRecord)
        return NO_GUARD if record is None else record.guard

    def next_id(self, counter: str) -> int:
        """Return the next unused ID of a counter without allocating it."""
        record = self._find(counter_key(counter), CounterRecord)
        return 1 if record is None else record.next

    # --- lists of records

    def nodes(self) -> tuple[NodeRecord, ...]:
        """Return all node records with any address overrides applied."""
        nodes = self._all("node/", NodeRecord)
        return tuple(map(self._with_current_address, nodes)) if self._moved else nodes

    def machine_of(self, node: NodeId) -> str:
        """Return the name of a node's machine. An unnamed node is a machine of its own, such as "node 3"."""
        record = self._find(node_key(node), NodeRecord)
        return machine_name(node, "" if record is None else record.machine)

    def machines(self) -> Mapping[str, tuple[NodeId, ...]]:
        """Return the members on each machine, by the names of `machine_of`."""
        return self.cached(_nodes_by_machine, ("node/",))

    def authorities(self) -> tuple[str, ...]:
        """Return the PEM certificates of the authorities other than the first."""
        return tuple(record.certificate for record in self._all("authority/", AuthorityRecord))

    def common_level(self) -> int:
        """Return the highest feature level that all members support, including those that are down.

        Nothing that requires a higher level may be written. A member below `LEVEL_MIN` takes no part in the
        cluster until it is upgraded, so it does not count (`codec/feature_level.py`).
        """
        return self.cached(_common_level, ("node/",))

    def disks(self) -> tuple[DiskRecord, ...]:
        return self._all("disk/", DiskRecord)

    def disks_of(self, node: NodeId) -> tuple[DiskRecord, ...]:
        """Return the records of a node's disks."""
        return self.cached(_disks_by_node, ("disk/",)).get(node, ())

    def policies(self) -> tuple[PolicyRecord, ...]:
        return self._all("policy/", PolicyRecord)

    def volumes(self) -> tuple[VolumeRecord, ...]:
        return self._volume_index().records()

    def volume_ids(self) -> frozenset[VolumeId]:
        """Return the IDs of all volumes."""
        return self._volume_index().ids()

    def internal_names(self) -> Collection[str]:
        """Return the names of the volumes that clients cannot open: deleted parents and those of recalls."""
        return self._volume_index().internal_names

    def changed_volumes(self, after: int, folder: str = "volume/") -> list[VolumeId] | None:
        """Return the volumes whose record in `folder` was written or deleted after a revision.

        `folder` must be keyed by volume ID, as `clone/`, `schedule/` and `deleted/` also are. Returns None if
        the changes are no longer known, in which case any record may have changed.
        """
        keys = self.state.changed_keys(folder, after)
        return None if keys is None else [VolumeId(int(key[len(folder) :])) for key in keys]

    def owner_counts(self) -> Counter[NodeId]:
        """Return the number of volumes of each owner that has any. Node 0 stands for no owner."""
        return self._volume_index().owner_counts()

    def policies_in_use(self) -> tuple[str, ...]:
        """Return the sorted texts of the storage policies that some volume uses."""
        return self._volume_index().policies()

    def deleted_volumes(self) -> tuple[DeletedVolumeRecord, ...]:
        """Return the tombstones of all deleted volumes."""
        return self._all("deleted/", DeletedVolumeRecord)

    def clones(self) -> tuple[CloneRecord, ...]:
        return self._clone_index().records()

    def schedules(self) -> tuple[ScheduleRecord, ...]:
        """Return all snapshot schedules."""
        return self._all("schedule/", ScheduleRecord)

    def backup_outcomes(self) -> tuple[BackupOutcomeRecord, ...]:
        return self._all("backup-outcome/", BackupOutcomeRecord)

    def backup_lock_problems(self) -> tuple[BackupLocksRecord, ...]:
        return self._all("backup-locks/", BackupLocksRecord)

    def backup_schedules(self) -> tuple[BackupScheduleRecord, ...]:
        return self._all("repository/", BackupScheduleRecord)

    def archives(self) -> tuple[ArchiveView, ...]:
        """Return all archives."""
        return tuple(record.archive for record in self._all("archive/", ArchiveRecord))

    def backups(self) -> tuple[BackupRecord, ...]:
        """Return the record of the latest backup of each volume that has one."""
        return self._all("backup/", BackupRecord)

    def expiries(self) -> tuple[ExpiryRecord, ...]:
        """Return the expiry records of all buckets."""
        return self._all("expiry/", ExpiryRecord)

    def bases(self) -> frozenset[VolumeId]:
        """Return the volumes whose chunks some clone may refer to."""
        return self._clone_index().bases()

    def needed_volumes(self) -> frozenset[VolumeId]:
        """Return the volumes whose data can still be read, directly or through a clone."""
        bases, volumes = self.bases(), self.volume_ids()
        if self._needed[0] is not bases or self._needed[1] is not volumes:
            self._needed = bases, volumes, bases | volumes
        return self._needed[2]

    def anchors_of(self, volume: VolumeId) -> frozenset[int]:
        """Return the volume's anchors that some clone needs."""
        return frozenset(self.anchors_in_use(volume))

    def anchors_in_use(self, volume: VolumeId) -> tuple[int, ...]:
        """Return the volume's anchors, once per clone that needs them. Nested clones share an anchor."""
        return tuple(self.clones_of(volume).values())

    def clones_of(self, volume: VolumeId) -> Mapping[VolumeId, int]:
        """Return the clones that may refer to the volume's chunks, each with its anchor there."""
        return self._clone_index().by_base.get(volume, {})

    def volumes_of(self, owner: NodeId) -> tuple[VolumeRecord, ...]:
        """Return the records of the volumes that a node owns, as the same tuple until one of them changes."""
        return self._volume_index().owned_by(owner)

    def peers(self) -> tuple[PeerRecord, ...]:
        return self._all("peer/", PeerRecord)

    def mirrors(self) -> tuple[MirrorRecord, ...]:
        return self._all("mirror/", MirrorRecord)

    def sites(self) -> tuple[SiteRecord, ...]:
        return self._all("site/", SiteRecord)

    def webhooks(self) -> tuple[WebhookRecord, ...]:
        return self._all("webhook/", WebhookRecord)

    def deliveries(self) -> tuple[DeliveriesRecord, ...]:
        return self._all("deliveries/", DeliveriesRecord)

    def pairings(self, peer: str) -> list[PairingRecord]:
        return [record for record in self._all("pairing/", PairingRecord) if record.peer == peer]

    def credentials(self) -> tuple[CredentialRecord, ...]:
        return self._all("credential/", CredentialRecord)

    def limits(self) -> tuple[LimitRecord, ...]:
        return self._all("limit/", LimitRecord)

    def next_keys(self) -> list[NodeKeyRecord]:
        """Return the keys that members are about to switch to. Those of removed nodes do not count."""
        return [key for key in self._all("next-key/", NodeKeyRecord) if self.node(key.node) is not None]

    def delete_logging(self) -> tuple[VolumeId, ...]:
        """Return the volumes whose deletions are logged."""
        return tuple(record.volume for record in self._all("log-deletes/", DeleteLoggingRecord))

    def evictions(self) -> tuple[EvictionRecord, ...]:
        """Return the records of the nodes that are or recently were evicted."""
        return self._all("eviction/", EvictionRecord)

    def mutes(self) -> tuple[MuteRecord, ...]:
        """Return all mutes, including expired ones that have not been deleted yet."""
        return self._all("mute/", MuteRecord)

    def node_of_disk(self, disk: DiskId) -> NodeId:
        """Return the node that has the disk, or 0 if the disk does not exist."""
        record = self.disk(disk)
        return NodeId(0) if record is None else record.node

    def node_by_fingerprint(self, fingerprint: str) -> NodeRecord | None:
        """Return the node whose current or next certificate has this fingerprint, or None."""
        switching = next((key.node for key in self.next_keys() if key.fingerprint == fingerprint), None)
        return next(
            (node for node in self.nodes() if node.fingerprint == fingerprint or node.node == switching), None
        )

    def credential_by_fingerprint(self, fingerprint: str) -> CredentialRecord | None:
        """Return the credential that admits this fingerprint, also for a join or an overlap, or None."""
        listed = fingerprint, JOIN_PREFIX + fingerprint
        for record in self.credentials():
            if record.fingerprint in listed or any(old == fingerprint for old, _ in record.overlaps):
                return record
        return None

    # --- decoding

    def _find[R: ControlRecord](self, key: str, kind: type[R]) -> R | None:
        """Return the decoded record at a key, or None if the key is absent."""
        item = self.state.find(key)
        if item is None:
            self._decoded.pop(key, None)
            return None
        return self._decode(key, item, kind)

    def _decode[R: ControlRecord](self, key: str, item: VersionedValue, kind: type[R]) -> R:
        """Decode a stored value, reusing the cached record if the value is unchanged."""
        cached = self._decoded.get(key)
        if cached is not None and cached[0] == item and isinstance(cached[1], kind):
            return cached[1]
        record = decode_record(item.value, kind, key)
        self._decoded[key] = (item, record)
        return record

    def cached[T](self, make: Callable[[Views], T], folders: Sequence[str]) -> T:
        """Return `make(self)`, cached until a key under one of `folders` changes.

        `make` is the cache key, so it must be a module-level function. It may read only those folders.
        """
        modified = tuple(map(self.state.folder_modified, folders))
        cached = self._derived.get(make)
        if cached is None or cached[0] != modified:
            cached = self._derived[make] = (modified, make(self))
        return cast("T", cached[1])

    def _all[R: ControlRecord](self, prefix: str, kind: type[R]) -> tuple[R, ...]:
        """Return all decoded records under a prefix, cached until one of them changes."""
        index = self._indexes.get(prefix)
        if index is None:
            index = self._indexes[prefix] = RecordIndex()
        self._refresh(index, prefix, kind)
        return index.records()

    def _volume_index(self) -> VolumeIndex:
        self._refresh(self._volumes, "volume/", VolumeRecord)
        return self._volumes

    def _clone_index(self) -> CloneIndex:
        self._refresh(self._clones, "clone/", CloneRecord)
        return self._clones

    def _refresh[R: ControlRecord](self, index: RecordIndex[R], folder: str, kind: type[R]) -> None:
        """Apply the folder's changes to its index. After a decoding error, the next call repeats them."""
        modified = self.state.folder_modified(folder)
        if index.revision == modified:
            return
        keys = self.state.changed_keys(folder, index.revision)
        if keys is None:
            keys = [key for key in index.keys() if self.state.find(key) is None]  # noqa: SIM118
            keys += [key for key, _ in self.state.prefixed(folder)]
        for key in keys:
            index.update(key, self._find(key, kind))
        index.revision = modified


def _nodes_by_machine(views: Views) -> Mapping[str, tuple[NodeId, ...]]:
    machines: dict[str, list[NodeId]] = {}
    for node in views.nodes():
        machines.setdefault(machine_name(node.node, node.machine), []).append(node.node)
    return {name: tuple(nodes) for name, nodes in machines.items()}


def _common_level(views: Views) -> int:
    return max(LEVEL_MIN, min((node.level for node in views.nodes()), default=0))


def _disks_by_node(views: Views) -> Mapping[NodeId, tuple[DiskRecord, ...]]:
    disks: dict[NodeId, tuple[DiskRecord, ...]] = {}
    for disk in views.disks():
        disks[disk.node] = (*disks.get(disk.node, ()), disk)
    return disks
