"""Control plane messages.

Any node responds from its replica of the cluster state or forwards the request to the leader. `messages.py`
states the rules for all messages and re-exports these.
"""

from __future__ import annotations

from blockstore.codec.access_key import is_access_key
from blockstore.codec.wire.disk_messages import DiskUsage, LimitView
from blockstore.codec.wire.general_messages import Ok, Request, WireStruct
from blockstore.codec.wire.mirror_messages import MirrorView
from blockstore.ids import BY_NAME, DiskId, NodeId, RequestId, VolumeId
from blockstore.public import public


@public("blockstore")
class NodeView(WireStruct, frozen=True):
    """The address and state of a node.

    Attributes:
        node: The node ID.
        host: The host name or IP address at which clients reach the node.
        port: The TCP port for clients.
        unix: The address of the Unix socket for clients on the same machine.
        host_id: The boot ID and network namespace of the node's machine, which change when it reboots.
            A client with the same value may use the node's Unix socket and files. Empty if unknown.
        zone: The components of the node's zone, such as room and rack.
        live: True if the node is online.
        disks: The IDs of the node's disks.
        fingerprint: The fingerprint of the node's certificate. Empty without TLS, and for nodes that run
            release 0.1.0.
        machine: The name of the node's machine. Empty if it has none.
        is_encrypted: True if the node encrypts its files with a disk key.
    """

    node: NodeId
    host: str
    port: int
    unix: str
    host_id: str
    zone: tuple[str, ...]
    live: bool
    disks: tuple[DiskId, ...]
    fingerprint: str = ""
    machine: str = ""
    is_encrypted: bool = False


@public("blockstore")
class VolumeView(WireStruct, frozen=True):
    """The properties of a bucket, block device or file tree.

    Attributes:
        volume: The volume ID.
        name: The volume's name.
        kind: `"bucket"`, `"block"` or `"tree"`.
        policy: The storage policy.
        epoch: A number that increases whenever the volume gets a new owner.
        owner: The ID of the node that owns the volume.
        clone_of: `"parent@snapshot"` for a clone that has not been flattened, otherwise empty.
        is_flattening: True while the clone is being flattened.
        target: The durability target in nines, or 0 if the volume has none.
        bases: The IDs of the volumes whose data this volume may share, including deleted volumes.
        exact_policy: Used only on the wire, for a policy that older clients cannot parse. Read `policy`.
        created: When the volume was created, as a Unix timestamp, or 0 from a node before release 0.3.0.
    """

    volume: VolumeId
    name: str
    kind: str
    policy: str
    epoch: int
    owner: NodeId
    clone_of: str = ""
    is_flattening: bool = False
    target: int = 0
    bases: tuple[VolumeId, ...] = ()
    exact_policy: str = ""
    created: float = 0.0


class View(WireStruct, frozen=True, tag=61):
    """The cluster information that a client needs to route its requests."""

    cluster: str  # The cluster's name, which need not be unique.
    revision: int
    leader: NodeId  # 0 if unknown.
    nodes: tuple[NodeView, ...]
    volume: VolumeView | None
    cluster_id: str = ""  # Globally unique. Empty from nodes of release 0.1.0.
    authorities: tuple[str, ...] = ()  # Additional trusted CA certificates, as PEM.
    level: int = 0  # The feature level that all nodes support.
    created: float = 0.0  # Unix time of cluster creation. 0 from nodes of early releases.
    own_level: int = 0  # The responding node's feature level.
    role: str = ""  # The requesting client's role.
    is_archived: bool = False  # The requested volume is in an archive.
    scope: tuple[tuple[str, str], ...] = ()  # The requesting client's scope, if it has one.


class FetchView(Request[View], frozen=True, tag=60):
    """A request for routing information. The node waits briefly to reach revision `at_least`."""

    volume: str = ""  # The name of a volume to include, if any.
    at_least: int = 0
    level: int = 0  # The client's feature level, which nodes do not check yet. 0 from clients before level 9.


class CreateVolume(Request[View], frozen=True, tag=62):
    """A request to create a volume. The response includes the new volume.

    Fails with AlreadyExists unless `exist_ok` is set and the kind and policy match. `target` is a durability
    target in nines, from which the policy is chosen.
    """

    name: str
    kind: str
    policy: str  # Empty for the cluster's default.
    exist_ok: bool
    request: RequestId
    target: int = 0
    prefer_zones: bool = False
    """If `policy` names no domain, use zones or machines if there are enough. Nodes below level 5 ignore
    this. Clients below level 5 omit it, so the stored policy text that they send in a restore keeps its
    meaning."""


class PolicyPreview(WireStruct, frozen=True, tag=284):
    """The canonical text of a policy."""

    policy: str


class PreviewPolicy(Request[PolicyPreview], frozen=True, tag=283):
    """A request for the policy that `CreateVolume` with `prefer_zones` would choose. It changes nothing."""

    policy: str


NO_GUARD, GUARD_VERSIONED, GUARD_LOCKED = 0, 1, 2
"""What protects a bucket against deletion (`control/transactions/guards.py`)."""


class DeleteVolume(Request[Ok], frozen=True, tag=63):
    """A request to delete a volume. Fails with NotFound if the name does not belong to `volume`."""

    name: str
    request: RequestId
    volume: VolumeId = BY_NAME  # 0 matches any volume with this name.
    access_key: str = ""  # as in `VolumeCall`
    overrides: int = NO_GUARD  # The strongest guard to ignore. GUARD_LOCKED needs the role `admin`.


class Volumes(WireStruct, frozen=True, tag=65):
    volumes: tuple[VolumeView, ...]
    is_complete: bool | None = None
    """False if a scope has filtered the list. None from a node below level 8, which admits no scope."""


class ListVolumes(Request[Volumes], frozen=True, tag=64):
    kind: str = ""


class Compare(WireStruct, frozen=True):
    """A condition on a key's modification revision. Revision 0 means that the key must not exist."""

    key: str
    revision: int


class TransactResponse(WireStruct, frozen=True, tag=67):
    revision: int


class Transact(Request[TransactResponse], frozen=True, tag=66):
    """A transaction that a node forwards to the leader. It applies only if all comparisons hold."""

    request: RequestId
    compares: tuple[Compare, ...]
    puts: tuple[tuple[str, bytes], ...]
    deletes: tuple[str, ...] = ()


class JoinResponse(WireStruct, frozen=True, tag=69):
    """The response to `JoinNode`. The payload is the initial snapshot (`codec/files/raft_file.py`)."""

    cluster: str
    node: NodeId
    disks: tuple[DiskId, ...]


class JoinNode(Request[JoinResponse], frozen=True, tag=68):
    """A request to add a node to the cluster. Requires the role admin or join."""

    certificate: bytes  # DER, signed by the cluster's CA
    host: str
    port: int
    bus_port: int
    unix: str
    host_id: str
    curve_public: bytes  # Z85
    zone: tuple[str, ...]
    disk_bytes: tuple[int, ...]  # The capacity of each of the node's disks.
    request: RequestId
    level: int = 0  # The node's feature level.
    probe_token: bytes = b""
    """The token that the joining node returns on both ports for a reachability check.

    Empty to skip the check.
    """
    machine: str = ""  # The name of the node's machine.
    disk_class: str = ""  # The class of the node's disks.


class ReplaceNodes(JoinNode, frozen=True, tag=194):
    """A request to the leader to add a node and remove dead ones atomically, at feature level 6.

    It has its own tag because an older node would ignore added fields and remove nothing.
    """

    replaces: tuple[NodeId, ...] = ()  # Those that have already been removed are ignored.
    accept_loss: bool = False


class PeerHistory(WireStruct, frozen=True):
    """What a node remembers about the earlier starts of a peer (`control/generation.py`)."""

    age: int = 0  # The highest generation that the peer has reported, or 0.
    incarnation: int = 0
    host: str = ""  # The peer's last known address.
    port: int = 0
    is_live: bool = False  # The peer is currently online at that address.
    term: int = 0
    is_leader: bool = False  # The responding node is certain that it is the only leader.
    acknowledged: int = 0  # The number of log entries that the leader counts as acknowledged by the peer.
    is_doubtful: bool = False  # The responding node may have lost state.
    disks: tuple[DiskId, ...] = ()  # The peer's disks, according to the control plane.

    @property
    def endpoint(self) -> tuple[str, int]:
        """The host and port as a pair."""
        return self.host, self.port


class ControlSnapshot(WireStruct, frozen=True, tag=71):
    index: int
    term: int
    peer_history: PeerHistory | None = None


class FetchControlSnapshot(Request[ControlSnapshot], frozen=True, tag=70):
    """A request for a Raft snapshot, from a voter or learner that has fallen too far behind.

    The response's payload is the snapshot. If `about` names a node, the response describes that node's
    earlier starts instead. Older releases ignore `about`; with `at_least` set to `NO_SNAPSHOT` they only
    report that they have no such snapshot.
    """

    at_least: int
    about: NodeId = NodeId(0)
    successor_address: str = ""
    """The sender's host:port, in a notice to the replaced daemon with the same node ID."""


NO_SNAPSHOT = 2**62
"""An index that no snapshot reaches, so an authorized request for it never returns data."""


class Fact(WireStruct, frozen=True):
    """A condition that a health check has detected.

    Attributes:
        code: The stable health code.
        severity: `"info"`, `"warning"` or `"danger"`.
        what: A description of the condition.
        since: A Unix time that depends on `code`. For `node-down`, `machine-down` and `no-owner`, it is the
            last heartbeat, or the start of observation if none has arrived. For `link-cut`, it is when the
            break was seen. For `backup-failed`, it is the end of the failed run. For `backup-late`, it is the
            time of the latest backup. For `expiry-failed` and `expiry-late`, it is the start of the last
            pass. 0 for other codes, or if there is no such time.
        meaning: The effect on the data.
        doing: What the cluster is doing about the condition.
        advice: What the operator should do.
        subject: The affected node ID, pair of node IDs (`"2-3"`), disk ID, machine name, volume name or
            storage policy. Empty if there is none.
        muted_until: The Unix time until which the health check is muted, or 0 if it is not muted.
        muted_by: The name of the credential that muted the health check. In a store without credentials,
            it is a name that the client supplied. Empty if the check is not muted.
    """

    code: str
    severity: str
    what: str
    since: float
    meaning: str
    doing: str
    advice: str
    subject: str = ""
    muted_until: float = 0.0
    muted_by: str = ""


@public("blockstore")
class NodeStatus(WireStruct, frozen=True):
    """The status of one node.

    Attributes:
        node: The node ID.
        live: True if the node is online.
        voter: True if the node is a voter in the control plane.
        incarnation: A number that increases whenever the node starts. 0 if it has never started.
        address: The address at which clients reach the node, as `tcp://host:port`.
        zone: The components of the node's zone, such as room and rack.
        disks: A tuple `(ID, capacity in bytes, used bytes, state)` for each disk.
        state: `"active"`, `"paused"`, `"leaving"` or `"retiring"`. A retiring node is removed as soon as it
            holds no data.
        may_stop: True if stopping the node now would keep all data readable and preserve the control plane's
            quorum.
        why_not_stop: The reason why `may_stop` is false.
        last_copies: The volumes that would lose data if the node were lost permanently, as descriptions
            such as `"Bucket 'photos'"`.
        release: The release that the node last reported. Empty if unknown.
        machine: The name of the node's machine. Empty if it is unnamed, and counts as a machine of its own.
        stop_warning: The writes that would fail without the node although `may_stop` is true, if any.
        disk_classes: A tuple `(ID, class)` for each disk that has a class.
    """

    node: NodeId
    live: bool
    voter: bool
    incarnation: int
    address: str
    zone: tuple[str, ...]
    disks: tuple[tuple[DiskId, int, int, str], ...]
    state: str = "active"
    may_stop: bool = False
    why_not_stop: str = ""
    last_copies: tuple[str, ...] = ()
    release: str = ""
    machine: str = ""
    stop_warning: str = ""
    disk_classes: tuple[tuple[DiskId, str], ...] = ()


@public("blockstore")
class ClassStatus(WireStruct, frozen=True):
    """The space of a disk class, including redundancy.

    Attributes:
        name: The name of the class. The disks without a class are called `"default"`.
        n_disks: The number of its disks.
        capacity_bytes: Their total capacity.
        used_bytes: The space that their fragments use.
        free_bytes: The free space of those that are online, active and not full.
        is_full: True if so many of them are full that some storage policy of the class cannot write.
    """

    name: str
    n_disks: int
    capacity_bytes: int
    used_bytes: int
    free_bytes: int
    is_full: bool


@public("blockstore")
class MachineStatus(WireStruct, frozen=True):
    """The status of a named machine, whose nodes fail together.

    Attributes:
        name: The machine's name.
        nodes: The IDs of its nodes.
        may_stop: True if stopping all of its nodes now would keep all data readable, keep all volumes
            writable and preserve the control plane's quorum.
        why_not_stop: The reason why `may_stop` is false.
        stops_only_writes: True if `may_stop` is false only because writes to some volume would fail.
    """

    name: str
    nodes: tuple[NodeId, ...]
    may_stop: bool = False
    why_not_stop: str = ""
    stops_only_writes: bool = False


@public("blockstore")
class MachineMargins(WireStruct, frozen=True):
    """The number of arbitrary further machines that can fail. An unnamed node counts as a machine.

    Attributes:
        without_loss: The number that leaves all data readable. -1 if some data is already unreadable.
        without_outage: The number that also keeps the quorum and enough disks for writes. -1 if service is
            already interrupted.
    """

    without_loss: int
    without_outage: int


class RepairFacts(WireStruct, frozen=True):
    """The pending repairs of one volume, including moves off disks that are being drained.

    Attributes:
        volume: The volume ID, or 0 for the sum of a node's remaining volumes if it repairs very many.
        fragments: The number of fragments to rebuild or move.
        n_bytes: The total size of these fragments.
        stuck: The number of these fragments for which no target disk is available.
        bytes_per_second: The recent repair throughput.
        leaving: A tuple `(disk ID, remaining fragments)` for each disk that is being drained.
        can_rebalance: True if a fragment can move to an emptier disk. Used only in heartbeats, from level 5.
    """

    volume: VolumeId
    fragments: int
    n_bytes: int
    stuck: int
    bytes_per_second: int
    leaving: tuple[tuple[DiskId, int], ...] = ()
    can_rebalance: bool = False


@public("blockstore")
class Rebalancing(WireStruct, frozen=True):
    """The progress of evening out the utilization of the active, healthy disks.

    Attributes:
        state: `"balanced"`, `"moving"`, `"waiting"` (for repairs or a drain to finish), or `"blocked"` if
            the disks are uneven but no fragment can move.
        remaining_bytes: The bytes that must move until all disks are equally full. 0 if they are balanced.
        lowest_utilization: The used fraction of the emptiest disk.
        highest_utilization: The used fraction of the fullest disk.
    """

    state: str
    remaining_bytes: int
    lowest_utilization: float
    highest_utilization: float


class FaultTolerance(WireStruct, frozen=True):
    """The failures that data tolerates, given the current fragments (`placement/fault_tolerance.py`)."""

    disks: int  # The number of arbitrary disks that can fail. -1 if some data is already unreadable.
    nodes: int
    zones: int
    needed: tuple[NodeId, ...] = ()  # Stopping any of these would make or keep some data unreadable.
    only_on: tuple[NodeId, ...] = ()  # Losing any of these permanently would lose data.
    is_whole: bool = True  # No chunk is missing a fragment.
    is_lost: bool = False  # Some chunk has too few fragments, even counting offline disks.
    is_unfinished: bool = False  # Some fragment is permanently lost and can be rebuilt.
    machines: int | None = None  # Like `nodes`. None if no two nodes share a machine, as below level 5.
    needed_machines: tuple[NodeId, ...] = ()  # Like `needed`, as the lowest node ID of each machine.

    @property
    def machine_margin(self) -> int:
        """The number of arbitrary machines that can fail, also if each node is a machine of its own."""
        return self.nodes if self.machines is None else self.machines


@public("blockstore")
class BackupView(WireStruct, frozen=True):
    """The latest backup of a volume in one repository.

    Attributes:
        name: The volume's name.
        place: The location of the backup repository.
        taken: The Unix time of the snapshot that was backed up.
    """

    name: str
    place: str
    taken: float


@public("blockstore")
class BackupOutcome(WireStruct, frozen=True):
    """How the last backup run to a repository ended, whether it was scheduled or manual.

    Attributes:
        repository: The location of the backup repository.
        volumes: Empty for runs of all volumes. Otherwise, a description of the volumes that were named.
        state: `"succeeded"`, `"failed"` (also if data was skipped), `"interrupted"`, `"unlocked"` (the locks
            were not extended), `"overdue"` (a scheduled run has not started) or `"none"` (no run has ended).
        error: The reason for `"failed"` or `"unlocked"`.
        finished: The Unix time at which the last run ended, or 0.
        succeeded: The Unix time at which a run last backed up everything, or 0.
        is_running: Whether a further run is in progress.
    """

    repository: str
    volumes: str
    state: str
    error: str
    finished: float
    succeeded: float
    is_running: bool


@public("blockstore")
class Status(WireStruct, frozen=True, tag=73):
    """The health of a store, and its nodes and volumes.

    Attributes:
        cluster: The cluster's name.
        revision: The revision of the control plane's state.
        leader: The ID of the control plane leader.
        term: The leader's Raft term.
        nodes: The status of each node.
        volumes: All buckets, block devices and file trees.
        facts: The conditions that health checks have detected.
        sentence: A short summary of the store's health.
        severity: The highest severity among the facts that are not muted: 0 for none or info, 1 for
            warning, 2 for danger.
        repairs: The pending repairs, by volume.
        repair_bytes_per_second: The measured repair throughput of the cluster, or 0 if not yet measured.
        is_unfinished: True if a permanently lost fragment is waiting to be rebuilt, or if the cluster cannot
            rule this out. None if the node's release does not report it.
        backups: The latest backup of each volume in each repository.
        seen_by: The ID of the node that produced this status. It is the leader, unless the queried node
            cannot reach a leader. 0 if the node's release does not report it.
        level: The feature level that all nodes support. None if the reporting node is below level 5.
        machines: The status of each named machine.
        machine_margins: How many machines can fail. None if there is no data, its redundancy is not known
            yet, or the reporting node is below level 5.
        rebalancing: The progress of rebalancing. None without a leader, or below feature level 5.
        classes: The space of each disk class. Empty if no disk has a class.
        mirrors: The volumes that are mirrored with a peer, with their lag and last error.
        space: What the space of each disk is used for.
        limits: The limits on groups of volumes, with their usage.
        backup_outcomes: The outcome of the last backup run to each repository. Below feature level 9, only
            scheduled runs are recorded.
        unreadable: The IDs of the volumes with data that cannot be read now. Empty below feature level 9.
    """

    cluster: str
    revision: int
    leader: NodeId
    term: int
    nodes: tuple[NodeStatus, ...]
    volumes: tuple[VolumeView, ...]
    facts: tuple[Fact, ...]
    sentence: str
    severity: int
    repairs: tuple[RepairFacts, ...] = ()
    repair_bytes_per_second: float = 0.0
    is_unfinished: bool | None = None
    backups: tuple[BackupView, ...] = ()
    seen_by: NodeId = NodeId(0)
    level: int | None = None
    machines: tuple[MachineStatus, ...] = ()
    machine_margins: MachineMargins | None = None
    rebalancing: Rebalancing | None = None
    classes: tuple[ClassStatus, ...] = ()
    mirrors: tuple[MirrorView, ...] = ()
    space: tuple[DiskUsage, ...] = ()
    limits: tuple[LimitView, ...] = ()
    backup_outcomes: tuple[BackupOutcome, ...] = ()
    unreadable: tuple[VolumeId, ...] = ()


class FetchStatus(Request[Status], frozen=True, tag=72):
    """A request for the cluster's status. The receiving node forwards it to the leader."""

    hops: int = 0
    """0 from a client, 1 if a leaderless node wants it forwarded once, 2 for the leader only."""
    is_brief: bool = False
    """If true, the response omits nodes and volumes."""


class Event(WireStruct, frozen=True):
    """An entry in the cluster's event log.

    Attributes:
        number: A number that increases by one with each event. Numbers from different nodes, or from
            before and after a restart, are not comparable.
        when: The Unix time of the event.
        node: The ID of the node that reported the event.
        code: The stable code for this kind of event.
        text: A human-readable description.
    """

    number: int
    when: float
    node: NodeId
    code: str
    text: str


@public("blockstore")
class Events(WireStruct, frozen=True, tag=75):
    """A page of the cluster's event log.

    Attributes:
        events: The events, oldest first.
        next: The value to pass as `after` to get the following events.
    """

    events: tuple[Event, ...]
    next: int


class FetchEvents(Request[Events], frozen=True, tag=74):
    """A request for events numbered above `after`. The node waits up to `wait` seconds for one."""

    after: int
    wait: float


class CreateCredential(Request[Ok], frozen=True, tag=76):
    """A request to register a certificate's fingerprint with a role."""

    name: str
    role: str
    fingerprint: str
    request: RequestId
    node_fingerprint: str = ""  # For the role join, the fingerprint of the accompanying node certificate.
    further_fingerprints: tuple[str, ...] = ()  # Those of further node certificates for the same machine.
    replaces: tuple[NodeId, ...] = ()  # For the role join, the nodes that it may replace.


class RevokeCredential(Request[Ok], frozen=True, tag=77):
    name: str
    request: RequestId


@public("blockstore")
class CredentialView(WireStruct, frozen=True):
    """A client credential or an S3 access key. Revoked ones remain in the list.

    Attributes:
        name: The name of the credential or access key.
        role: The role, which determines the permitted operations.
        fingerprint: Identifies the certificate or access key.
        revoked: True if it has been revoked.
        buckets: The buckets that an access key is restricted to. Empty if it is not restricted.
        ends: The Unix time at which the credential expires, or 0 if it does not.
        node: For the role `join`, the ID of the node that joined with it, or 0 if it is unused.
        is_over: True if the credential has expired. That revokes it, except for the role `join`.
        overlap_ends: After a rotation, the Unix time until which a previous certificate or secret works, or
            0 if none does.
        prefixes: The pairs of a bucket and a prefix that an access key is restricted to, as in `AccessKey`.
        volumes: The scope of a certificate, as in `create_credential`. Empty if it has none.
        trees: The file trees that an access key was given, as in `AccessKey`.
        secrets: Why a certificate may read the secrets of access keys: `"admin"`, `"gateway"`, or
            `"inherited"` from a release before 0.7.0. Empty if it may not.
        lifetime: The seconds for which a rotation renews the credential, or 0 if it does not expire.
        created: The Unix time of its creation, or 0 if that is not recorded.
        last_used: The Unix time of its last use, up to ten minutes too early, or 0 if none is recorded.
    """

    name: str
    role: str
    fingerprint: str
    revoked: bool
    buckets: tuple[str, ...] = ()
    ends: float = 0.0
    node: NodeId = NodeId(0)
    is_over: bool = False
    overlap_ends: float = 0.0
    prefixes: tuple[tuple[str, str], ...] = ()
    volumes: tuple[str, ...] = ()
    trees: tuple[str, ...] = ()
    secrets: str = ""
    lifetime: float = 0.0
    created: float = 0.0
    last_used: float = 0.0

    @property
    def state(self) -> str:
        """`"valid"`, `"revoked"` or `"expired"`. For the role `join`, `"used"` or `"over"` (expired)."""
        if self.is_over and self.role != "join":
            return "expired"
        return "revoked" if self.revoked else "used" if self.node else "over" if self.is_over else "valid"

    @property
    def is_access_key(self) -> bool:
        """True for an S3 access key, False for a certificate."""
        return is_access_key(self.fingerprint)


class Credentials(WireStruct, frozen=True, tag=79):
    credentials: tuple[CredentialView, ...]


class ListCredentials(Request[Credentials], frozen=True, tag=78):
    pass


class AccessKeyView(WireStruct, frozen=True, tag=152):
    """An access key with its secret."""

    name: str
    role: str
    buckets: tuple[str, ...]
    secret: str
    previous: tuple[tuple[str, float], ...] = ()  # Rotated secrets, each with the end of its overlap.
    prefixes: tuple[tuple[str, str], ...] = ()
    trees: tuple[str, ...] = ()
    ends: float = 0.0

    def __repr__(self) -> str:
        return f"<AccessKeyView {self.name}>"


class CreateAccessKey(Request[AccessKeyView], frozen=True, tag=150):
    """A request to create an access key.

    Only nodes that report `View.own_level` support this request and `FetchAccessKey`.
    """

    name: str
    role: str
    buckets: tuple[str, ...]
    salt: str  # 32 random bytes in hexadecimal.
    request: RequestId


class CreateExtendedKey(CreateAccessKey, frozen=True, tag=210):
    """A request to create an access key with prefixes or a supplied secret, at feature level 5.

    It has its own tag because an older node would ignore added fields and create an unrestricted key.
    """

    prefixes: tuple[tuple[str, str], ...] = ()
    secret: str | None = None  # None requests a derived secret.
    has_explicit_prefixes: bool = False  # The user has marked each prefix without a final slash with `*`.
    trees: tuple[str, ...] = ()  # Sent from level 9, like `lifetime`.
    lifetime: float | None = None  # In seconds.

    def __repr__(self) -> str:
        return f"<CreateExtendedKey {self.name}>"


class FetchAccessKey(Request[AccessKeyView], frozen=True, tag=151):
    """A request for an access key and its secret.

    The node first catches up with the leader, so it never returns a key that was already revoked. Fails with
    NotFound, or with PermissionDenied if the caller is neither an admin nor a gateway, if the key's role
    exceeds the caller's, or if the key has prefixes that the caller would ignore.
    """

    name: str
    knows_prefixes: bool = False


class CertificateAccess(WireStruct, frozen=True, tag=154):
    role: str  # Empty if the certificate is rejected.
    refusal: str  # The reason for the rejection.
    scope: tuple[tuple[str, str], ...] = ()  # If it is not empty, the gateway must ask for each device.


class FetchAdmission(Request[CertificateAccess], frozen=True, tag=153):
    """A gateway's request for the role of a client certificate.

    The node first catches up with the leader. Only nodes that report `View.own_level` support this request.
    """

    fingerprint: str
    name: str  # The name in the certificate.
    knows_scopes: bool = False  # Older releases omit it, and are never given a certificate with a scope.
    device: str | None = None  # Asks for the role for this name.
    volume: VolumeId = BY_NAME  # With `device`, the volume that the gateway has found under that name.


class FlattenVolume(Request[View], frozen=True, tag=80):
    """A request to make a clone independent by copying the data that it shares.

    The response is immediate and the owner copies in the background. `VolumeView.create_clone` becomes empty
    when it has finished. The request has no effect on a volume that is not a clone.
    """

    name: str
    request: RequestId
    volume: VolumeId = BY_NAME  # as in `DeleteVolume`


class ChangePolicy(Request[View], frozen=True, tag=81):
    """A request to change a volume's storage policy, or to choose one for `target` nines.

    The response is immediate. New data uses the new policy, and the owner converts existing data in the
    background. Fails with NotFound or InvalidRequest.
    """

    name: str
    policy: str
    request: RequestId
    target: int = 0
    prefer_zones: bool = False  # as in `CreateVolume`


@public("blockstore")
class Protection(WireStruct, frozen=True):
    """The estimated durability of a storage policy, or of one volume that has a durability target.

    Durability is given in nines: 9 nines means that the probability of a loss within a year is 10^-9.

    Attributes:
        policy: The storage policy.
        volume: The volume's name, or `""` if the estimate covers all data with this policy.
        kind: The kind of the volume.
        target: The durability target in nines, or 0 if there is none.
        markov_nines: The durability of a single object, according to the Markov model.
        aligned_nines: The durability of a single object, according to the aligned-window model. This model
            underestimates the risk.
        markov_any_nines: The durability of all the data together, according to the Markov model.
        repair_days: The time from a disk failure to the end of its repair, as assumed by the models.
        burst_loss: The probability of a loss if one more failure domain than the policy tolerates fails at
            the same time, according to the copyset model.
        disks: The number of arbitrary disks that can fail now with all data remaining readable. -1 if some
            data is already unreadable.
        nodes: The number of nodes that can fail, defined like `disks`.
        zones: The number of zones that can fail, defined like `disks`.
        largest_event: A description of the largest failure that the data survives.
    """

    policy: str
    volume: str
    kind: str
    target: int
    markov_nines: float
    aligned_nines: float
    markov_any_nines: float
    repair_days: float
    burst_loss: float
    disks: int
    nodes: int
    zones: int
    largest_event: str


@public("blockstore")
class Durability(WireStruct, frozen=True, tag=87):
    """The estimated durability of the data in a store.

    Attributes:
        protections: An estimate for each storage policy in use. Each is followed by the estimates for its
            volumes that have a durability target.
        can_heal: True if the cluster could restore full redundancy after losing the node with the most data.
        healing: An explanation of `can_heal`.
        assumed: The models' assumptions about disks and repair, as `(name, value)` pairs.
        seen_by: The ID of the node that produced the estimate, as in `Status`.
    """

    protections: tuple[Protection, ...]
    can_heal: bool
    healing: str
    assumed: tuple[tuple[str, float], ...]
    seen_by: NodeId = NodeId(0)


class FetchDurability(Request[Durability], frozen=True, tag=86):
    """A request for the durability estimates."""

    hops: int = 0  # as in `FetchStatus`


class ChangeNode(Request[Ok], frozen=True, tag=112):
    """A request to change a node's state.

    "leaving" drains the node, "retiring" drains and then removes it, "paused" suspends the drain, and
    "active" cancels it. "gone" removes the node without draining, which is refused for a live node with data.
    Fails with LastCopy if data would be lost.
    """

    node: NodeId
    state: str
    request: RequestId
    accept_loss: bool = False  # Give up data that exists only on this node.


class ChangeZone(Request[Ok], frozen=True, tag=116):
    """A request to assign a node to another zone."""

    node: NodeId
    zone: tuple[str, ...]
    request: RequestId


class ChangeMachine(Request[Ok], frozen=True, tag=199):
    """A request to name the machine of a node."""

    node: NodeId
    machine: str
    request: RequestId


class ChangeDiskClass(Request[Ok], frozen=True, tag=242):
    """A request to set the class of a disk."""

    disk: DiskId
    disk_class: str
    request: RequestId


class MuteFact(Request[Ok], frozen=True, tag=130):
    """A request to mute a health check for `seconds`."""

    code: str
    subject: str  # Empty matches every subject.
    seconds: float
    request: RequestId


class SetSchedule(Request[Ok], frozen=True, tag=134):
    """A request to set a volume's snapshot schedule.

    The owner takes snapshots on the schedule and deletes scheduled snapshots that the rules no longer retain.
    An empty `keep` stops both.
    """

    name: str
    keep: str
    zone: str
    minute: int
    request: RequestId


@public("blockstore")
class ScheduleView(WireStruct, frozen=True):
    """The snapshot schedule of a volume.

    Attributes:
        volume: The volume ID.
        name: The volume's name.
        kind: `"bucket"`, `"block"` or `"tree"`.
        keep: The retention rules, such as `"hourly=24 daily=14"`.
        zone: The schedule's time zone.
        minute: The time of day at which snapshots are taken, in minutes after midnight. An hourly
            schedule uses this value modulo 60.
        since: The Unix time at which the rules, time zone or time of day last changed.
    """

    volume: VolumeId
    name: str
    kind: str
    keep: str
    zone: str
    minute: int
    since: float


@public("blockstore")
class BackupScheduleView(WireStruct, frozen=True):
    """A schedule for backing up the whole store, and the result of its last run.

    Attributes:
        place: The location of the backup repository.
        keep: The retention rules, such as `"daily=14"`.
        zone: The schedule's time zone.
        minute: The time of day at which backups start, in minutes after midnight. An hourly schedule
            uses this value modulo 60.
        since: The Unix time at which the schedule was last set.
        node: The ID of the node that runs the backups, or 0 for the current leader.
        finished: The Unix time at which the last run finished, or 0 if there has been none.
        error: The error message of the last run. Empty if it or a later manual run of all volumes succeeded.
    """

    place: str
    keep: str
    zone: str
    minute: int
    since: float
    node: NodeId
    finished: float
    error: str


class Schedules(WireStruct, frozen=True, tag=136):
    schedules: tuple[ScheduleView, ...]
    backups: tuple[BackupScheduleView, ...] = ()


class SetBackupSchedule(Request[Ok], frozen=True, tag=137):
    """A request to schedule backups of all volumes to a repository. An empty `keep` cancels them."""

    place: str
    keep: str
    zone: str
    minute: int
    node: NodeId  # 0 for the current leader.
    secret: str  # The secret that unlocks the repository.
    environment: tuple[tuple[str, str], ...]
    request: RequestId


class NoteBackup(Request[Ok], frozen=True, tag=138):
    """A request to record that a repository holds a backup of the volume."""

    volume: VolumeId
    place: str
    taken: float  # Unix time.
    request: RequestId


class NoteBackupRun(Request[Ok], frozen=True, tag=310):
    """A request to record that a backup run is in progress, or how it ended. Needs level 9."""

    repository: str
    volumes: str  # Describes the named volumes. Empty for all.
    run: int  # A random ID other than 0.
    state: str  # "running", "succeeded", "failed" or "interrupted"
    error: str
    request: RequestId


class NoteBackupLocks(Request[Ok], frozen=True, tag=280):
    """A request to record why a repository's locks were not extended, or that they were."""

    repository: str
    problem: str
    request: RequestId


class ListSchedules(Request[Schedules], frozen=True, tag=135):
    pass


class UnmuteFact(Request[Ok], frozen=True, tag=131):
    """A request to unmute a health check.

    An empty `subject` removes all mutes of the code. Fails with NotFound if there is no such mute.
    """

    code: str
    subject: str
    request: RequestId
