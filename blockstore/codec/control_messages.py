"""Messages about control: any node answers them from its copy of the state, or passes them to the leader.

A part of `messages.py`, which has the rules for all messages, and from which these are imported as well."""

from __future__ import annotations

from blockstore.codec.access_key import is_access_key
from blockstore.codec.general_messages import Ok, Request, WireStruct
from blockstore.ids import BY_NAME, DiskId, NodeId, RequestId, VolumeId


class NodeView(WireStruct, frozen=True):
    """A node as clients know it: where it is reached, and whether it answers."""

    node: NodeId
    host: str
    port: int
    unix: str
    host_id: str
    zone: tuple[str, ...]
    live: bool
    disks: tuple[DiskId, ...]
    fingerprint: str = ""  # of its certificate; "" without TLS, and from nodes of the first release


class VolumeView(WireStruct, frozen=True):
    """A bucket or block device: its policy, its owner, and what it is a clone of."""

    volume: VolumeId
    name: str
    kind: str
    policy: str
    epoch: int
    owner: NodeId
    clone_of: str = ""  # "parent@snapshot", until it is independent
    is_flattening: bool = False  # it becomes so
    target: int = 0  # nines of durability that its policy was chosen for; 0: none were asked for
    bases: tuple[VolumeId, ...] = ()  # volumes whose data it may share, deleted ones too


class View(WireStruct, frozen=True, tag=61):
    cluster: str  # its name, which another may have too
    revision: int
    leader: NodeId  # 0: none known
    nodes: tuple[NodeView, ...]
    volume: VolumeView | None
    cluster_id: str = ""  # which no other has; "" from nodes of the first release
    authorities: tuple[str, ...] = ()  # PEM: whose nodes are to be trusted beside those of the first one
    level: int = 0  # what all nodes understand (`codec/level.py`)
    created: float = 0.0  # when the cluster was made, by the wall clock; 0.0 from nodes of early releases
    own_level: int = 0  # what the node that answers understands; 0 from those below level 4
    role: str = ""  # of who asked with `FetchView`; "" from nodes below level 4


class FetchView(Request[View], frozen=True, tag=60):
    """What a client needs to find its way. `at_least`: wait briefly for this
    revision."""

    volume: str = ""  # name of the volume of interest; "" for none
    at_least: int = 0


class CreateVolume(Request[View], frozen=True, tag=62):
    """The answer has the new volume. AlreadyExists unless `exist_ok` and kind and policy agree.
    `target`: nines of durability to choose the policy for."""

    name: str
    kind: str
    policy: str  # "" for the cluster's default
    exist_ok: bool
    request: RequestId
    target: int = 0
    prefer_zones: bool = False
    """If `policy` names no domain, use zones if there are enough. Nodes below level 5 ignore this. Clients
    below level 5 omit it, so the stored policy text that they send in a restore keeps its meaning."""


class DeleteVolume(Request[Ok], frozen=True, tag=63):
    """NotFound when the name belongs to another than `volume`."""

    name: str
    request: RequestId
    volume: VolumeId = BY_NAME  # 0: whichever has the name


class Volumes(WireStruct, frozen=True, tag=65):
    volumes: tuple[VolumeView, ...]


class ListVolumes(Request[Volumes], frozen=True, tag=64):
    kind: str = ""


class Compare(WireStruct, frozen=True):
    """The key's modification revision must be this; 0: the key must not exist."""

    key: str
    revision: int


class Transacted(WireStruct, frozen=True, tag=67):
    revision: int


class Transact(Request[Transacted], frozen=True, tag=66):
    """A control transaction, node to leader: all compares hold, or nothing happens."""

    request: RequestId
    compares: tuple[Compare, ...]
    puts: tuple[tuple[str, bytes], ...]
    deletes: tuple[str, ...] = ()


class Joined(WireStruct, frozen=True, tag=69):
    """Payload: a control snapshot (`codec/files/raft_file.py`) to start from."""

    cluster: str
    node: NodeId
    disks: tuple[DiskId, ...]


class JoinNode(Request[Joined], frozen=True, tag=68):
    """An administrator, or a credential with the role join, brings a machine in."""

    certificate: bytes  # DER, signed by the cluster's CA
    host: str
    port: int
    bus_port: int
    unix: str
    host_id: str
    curve_public: bytes  # Z85
    zone: tuple[str, ...]
    disk_bytes: tuple[int, ...]  # capacity of each disk it brings
    request: RequestId
    level: int = 0  # what its release understands (codec/level.py); older releases leave it out
    word: bytes = b""
    """What it answers at both ports meanwhile, so that they can be tried; empty: it does not."""


class Remembered(WireStruct, frozen=True):
    """What a node knows of another's earlier starts (`control/age.py`)."""

    age: int = 0  # the highest that the other has told control; 0: none
    incarnation: int = 0
    host: str = ""  # where it is, or was
    port: int = 0
    is_live: bool = False  # it is heard there now
    term: int = 0
    leads: bool = False  # whoever tells leads control, and nobody else can
    acknowledged: int = 0  # entries of control's log that the leader counts it for
    is_doubtful: bool = False  # whoever tells may have forgotten something
    disks: tuple[DiskId, ...] = ()  # of the other, as control lists them

    @property
    def place(self) -> tuple[str, int]:
        return self.host, self.port


class ControlSnapshot(WireStruct, frozen=True, tag=71):
    index: int
    term: int
    remembered: Remembered | None = None


class FetchControlSnapshot(Request[ControlSnapshot], frozen=True, tag=70):
    """A voter or learner too far behind. The answer's payload is the snapshot.

    `about` a node: no snapshot, but what is remembered of that one. An older release passes over it: asked
    for a snapshot as late as NO_SNAPSHOT it says that it has none, and no more."""

    at_least: int
    about: NodeId = NodeId(0)
    here: str = ""
    """From a daemon to another that runs as the same node: this one took its place, and is at host:port."""


NO_SNAPSHOT = 2**62
"""No node has one so late: who may ask for it is told so, and gets nothing."""


class Fact(WireStruct, frozen=True):
    """One thing about health: what, since when, what it means for the data, what is being done, what one
    may do."""

    code: str
    severity: str  # "info", "warning", "danger"
    what: str
    since: float  # wall clock; 0 if not known
    meaning: str
    doing: str
    advice: str
    subject: str = ""  # a node's or disk's number, a volume's or policy's name; "": nothing in particular
    muted_until: float = 0.0  # wall clock; 0: it counts
    muted_by: str = ""


class NodeStatus(WireStruct, frozen=True):
    """One node in `Status`: its disks, whether it may be stopped, and what only it has."""

    node: NodeId
    live: bool
    voter: bool
    incarnation: int
    address: str
    zone: tuple[str, ...]
    disks: tuple[tuple[DiskId, int, int, str], ...]  # id, capacity bytes, used bytes, state
    state: str = "active"  # or "leaving", "paused", or "retiring": then it is removed when it is empty
    may_stop: bool = False  # now, without anything becoming unreadable or control losing its majority
    why_not_stop: str = ""
    last_copies: tuple[str, ...] = ()  # volumes that would lose something if it never came back
    release: str = ""  # that it runs, or ran when it was last heard; "": not known


class RepairFacts(WireStruct, frozen=True):
    """What the owner of a volume has to repair, and to move from disks that leave."""

    volume: VolumeId
    fragments: int  # to be rebuilt, or moved
    n_bytes: int
    stuck: int  # of these, those for which there is no disk now
    bytes_per_second: int  # of late
    leaving: tuple[tuple[DiskId, int], ...] = ()  # disks that leave, and how many fragments are still there


class Survived(WireStruct, frozen=True):
    """What data survives, by the fragments that each chunk has: `placement/survival.py`."""

    disks: int  # so many more may go, whichever they are; -1: something cannot be read now
    nodes: int
    zones: int
    needed: tuple[NodeId, ...] = ()  # without any one of them something could not be read
    only_on: tuple[NodeId, ...] = ()  # if one of them never came back, something would be lost for good
    is_whole: bool = True  # nothing lacks a fragment
    is_lost: bool = False  # something has too few fragments, silent disks included
    is_unfinished: bool = False  # some fragment is gone for good, and can be made anew


class BackupView(WireStruct, frozen=True):
    """The newest version of a volume in a repository."""

    name: str
    place: str
    taken: float  # wall clock, seconds since 1970


class Status(WireStruct, frozen=True, tag=73):
    """What a cluster says of itself: one sentence, the facts behind it, and its nodes and volumes."""

    cluster: str
    revision: int
    leader: NodeId
    term: int
    nodes: tuple[NodeStatus, ...]
    volumes: tuple[VolumeView, ...]
    facts: tuple[Fact, ...]
    sentence: str
    severity: int  # 0 healthy, 1 degraded, 2 data at risk or unreachable
    repairs: tuple[RepairFacts, ...] = ()
    repair_bytes_per_second: float = 0.0  # of all together, as measured in the past; 0: not yet
    is_unfinished: bool | None = None
    """Some fragment is gone for good and can be made anew, or it is not known whether; None from a release
    that does not tell."""
    backups: tuple[BackupView, ...] = ()
    seen_by: NodeId = NodeId(0)
    """Whose view this is: the leader's, or of a node that reaches none its own; 0: an earlier release's."""
    level: int | None = None
    """The feature level that all nodes support (`codec/level.py`); None from nodes below level 5."""


class FetchStatus(Request[Status], frozen=True, tag=72):
    """How is the cluster? Whoever is asked asks the leader."""

    hops: int = 0
    """How the question came: 0 from a client; 1 from a node that knows no leader, to be passed on once; 2 to
    the leader, and no other node answers."""
    is_brief: bool = False
    """Leave out nodes and volumes."""


class Event(WireStruct, frozen=True):
    number: int
    when: float
    node: NodeId  # who tells
    code: str
    text: str


class Events(WireStruct, frozen=True, tag=75):
    """Events, oldest first, and the number to go on from."""

    events: tuple[Event, ...]
    next: int  # pass as `after`


class FetchEvents(Request[Events], frozen=True, tag=74):
    """Events numbered above `after`; waits up to `wait` seconds for one."""

    after: int
    wait: float


class CreateCredential(Request[Ok], frozen=True, tag=76):
    """List a certificate's fingerprint with a role."""

    name: str
    role: str
    fingerprint: str
    request: RequestId
    node_fingerprint: str = ""  # with the role join: of the certificate that comes with it


class RevokeCredential(Request[Ok], frozen=True, tag=77):
    name: str
    request: RequestId


class CredentialView(WireStruct, frozen=True):
    """A client's certificate or an access key: its name and role. Revoked ones stay listed."""

    name: str
    role: str
    fingerprint: str
    revoked: bool
    buckets: tuple[str, ...] = ()  # an access key opens only these; none: all
    ends: float = 0.0  # role join: when its hour ends, by the wall clock
    node: NodeId = NodeId(0)  # role join: the node that joined with it; 0: none
    is_over: bool = False  # role join: its hour ended before a node joined

    @property
    def state(self) -> str:
        """ "valid" or "revoked"; with the role join also "used" or "over"."""
        return "revoked" if self.revoked else "used" if self.node else "over" if self.is_over else "valid"

    @property
    def is_access_key(self) -> bool:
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

    def __repr__(self) -> str:
        return f"<AccessKeyView {self.name}>"


class CreateAccessKey(Request[AccessKeyView], frozen=True, tag=150):
    """List an access key. Only a node that names its `View.own_level` knows this and `FetchAccessKey`."""

    name: str
    role: str
    buckets: tuple[str, ...]
    salt: str  # 32 random bytes in hexadecimal digits
    request: RequestId


class FetchAccessKey(Request[AccessKeyView], frozen=True, tag=151):
    """The node catches up with the leader first, so it tells no key that was revoked before. NotFound;
    PermissionDenied for a key whose role is above the asker's."""

    name: str


class Admission(WireStruct, frozen=True, tag=154):
    role: str  # "" if the certificate opens nothing
    refusal: str  # why not


class FetchAdmission(Request[Admission], frozen=True, tag=153):
    """What a client's certificate may do, for a door that was shown it. The node catches up with the leader
    first. Only a node that names its `View.own_level` knows this."""

    fingerprint: str
    name: str  # whom the certificate names


class FlattenVolume(Request[View], frozen=True, tag=80):
    """A clone is to copy what it still has in common with others. The answer comes at once: its owner
    does so in the background, and `VolumeView.clone_of` is empty when it is done. A volume that is no clone
    stays what it is."""

    name: str
    request: RequestId
    volume: VolumeId = BY_NAME  # as in `DeleteVolume`


class ChangePolicy(Request[View], frozen=True, tag=81):
    """The volume is to be under another policy, or (`target` nines) under the one that reaches that. The
    answer comes at once: new data is, and its owner moves the rest in the background. NotFound,
    InvalidRequest."""

    name: str
    policy: str
    request: RequestId
    target: int = 0
    prefer_zones: bool = False  # as in `CreateVolume`


class Protection(WireStruct, frozen=True):
    """How safe a policy's data is, or one volume's that has a target. Nines are of the chance of a loss
    within a year: 9 stand for 10^-9."""

    policy: str
    volume: str  # "": of all that is under the policy
    kind: str  # of the volume
    target: int  # nines; 0: none
    markov_nines: float  # against the loss of a given object, by the Markov model
    aligned_nines: float  # the same by aligned windows, which understate loss
    markov_any_nines: float  # against the loss of anything at all, by the Markov model
    repair_days: float  # from a disk's failure until it is made good, as the models have it
    burst_loss: float  # the chance of a loss, by copysets, when one domain too many is gone at one moment
    disks: int  # that may go now, any of them, before something cannot be read; -1: something cannot
    nodes: int
    zones: int
    largest_event: str  # of these, in words


class Durability(WireStruct, frozen=True, tag=87):
    """How safe each policy in use is, and whether the cluster could heal after losing its largest node."""

    protections: tuple[Protection, ...]  # each policy in use, behind it its volumes that have a target
    can_heal: bool  # without the node that has the most data
    healing: str  # why, or why not
    assumed: tuple[tuple[str, float], ...]  # what the models believe of disks and repair
    seen_by: NodeId = NodeId(0)  # as in `Status`


class FetchDurability(Request[Durability], frozen=True, tag=86):
    """How safe is the data?"""

    hops: int = 0  # as in `FetchStatus`


class ChangeNode(Request[Ok], frozen=True, tag=112):
    """Let a node leave ("leaving"), leave and be removed when it is empty ("retiring"), leave later
    ("paused"), stay after all ("active"); or remove it as it is ("gone"), which a live one with data refuses.
    LastCopy."""

    node: NodeId
    state: str
    request: RequestId
    accept_loss: bool = False  # whatever only it has is given up


class ChangeZone(Request[Ok], frozen=True, tag=116):
    """The node stands there now."""

    node: NodeId
    zone: tuple[str, ...]
    request: RequestId


class MuteFact(Request[Ok], frozen=True, tag=130):
    """An operator knows of what such facts say: for so many seconds they do not count."""

    code: str
    subject: str  # "": whatever they are about
    seconds: float
    request: RequestId


class SetSchedule(Request[Ok], frozen=True, tag=134):
    """From now on the volume's owner takes snapshots by these rules, and deletes those that it took so when
    they say nothing for them any more. `keep` "": it does neither any more."""

    name: str
    keep: str
    zone: str
    minute: int
    request: RequestId


class ScheduleView(WireStruct, frozen=True):
    """When a volume's snapshots are taken, and how long they stay."""

    volume: VolumeId
    name: str
    kind: str
    keep: str  # "hourly=24 daily=14"
    zone: str  # whose clock counts
    minute: int  # of the day
    since: float  # wall clock, seconds since 1970


class BackupScheduleView(WireStruct, frozen=True):
    """When the cluster backs everything up to a repository, and how the last time went."""

    place: str
    keep: str
    zone: str
    minute: int
    since: float
    node: NodeId  # that does it; 0: whichever leads
    finished: float  # 0: never yet
    error: str  # "": all went well


class Schedules(WireStruct, frozen=True, tag=136):
    schedules: tuple[ScheduleView, ...]
    backups: tuple[BackupScheduleView, ...] = ()


class SetBackupSchedule(Request[Ok], frozen=True, tag=137):
    """From now on a node backs all volumes up to that repository. `keep` "": nobody does any more."""

    place: str
    keep: str
    zone: str
    minute: int
    node: NodeId  # 0: whichever leads
    secret: str  # opens the repository
    environment: tuple[tuple[str, str], ...]
    request: RequestId


class NoteBackup(Request[Ok], frozen=True, tag=138):
    """A repository has a version of the volume that was taken then."""

    volume: VolumeId
    place: str
    taken: float  # wall clock, seconds since 1970
    request: RequestId


class ListSchedules(Request[Schedules], frozen=True, tag=135):
    pass


class UnmuteFact(Request[Ok], frozen=True, tag=131):
    """They count again. `subject` "": all mutes of the code end. NotFound."""

    code: str
    subject: str
    request: RequestId
