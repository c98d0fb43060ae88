"""Every message that travels on a lane or on the bus.

Each is a frozen MessagePack array `[tag, field, …]`; what is not exactly that is refused by the decoder,
and a tag we do not know is answered with an error. A request says which answer it gets: `Put` is a
`Request[Written]`, and `answer_to` checks what came. A message acts under the epoch or term that it carries;
one that changes something carries the id that makes applying it twice applying it once. Raw bytes travel as
the frame's payload, never inside the message. Tags are never reused; fields are only ever added at the end,
with a default.

Encoding and decoding are in `codec/frame.py`; docs/formats/wire.md is checked against this file by a test.
"""

# ruff: noqa: F403, F405

from __future__ import annotations

from blockstore.codec.control_messages import *
from blockstore.codec.fragment_messages import *
from blockstore.codec.general_messages import *
from blockstore.codec.volume_messages import *
from blockstore.ids import DiskId, NodeId, VolumeId

# --- bus
#
# The last field of each is the sender's cluster where no keys prove it, else "": a port that a node listened
# on may be another cluster's since.


class Heartbeat(WireStruct, frozen=True, tag=90):
    """Node to control leader (and to all, so that anyone can say who lives). `asked` is the sender's
    clock."""

    node: NodeId
    incarnation: int
    asked: float
    used_bytes: tuple[tuple[DiskId, int], ...] = ()
    suspect: tuple[DiskId, ...] = ()
    owned: tuple[VolumeId, ...] = ()  # that it serves
    under_protected: tuple[tuple[VolumeId, int, int], ...] = ()
    """Volume, its chunks with fewer fragments than promised, failures that the worst of them still
    survives."""
    damaged: tuple[tuple[DiskId, int], ...] = ()
    """Disk, fragments on it of which something was found that cannot be read."""
    full: tuple[DiskId, ...] = ()
    """They take no new chunks, but for what is needed to delete."""
    repairs: tuple[RepairFacts, ...] = ()
    """What is to be repaired or moved, for each volume that it owns and has any."""
    survivals: tuple[tuple[tuple[VolumeId, ...], Survived], ...] | None = None
    """For all volumes that it serves, those together that survive the same; None from an earlier release."""
    silent: tuple[NodeId, ...] = ()
    """Nodes that it does not hear: what they have was counted out of `survivals`."""
    members: int = 0
    """Digest of the disks that there were for `survivals`."""
    cluster: str = ""
    release: str = ""  # "": one that does not tell
    wall: float = 0.0  # the sender's wall clock; 0: it does not tell
    missed: tuple[tuple[VolumeId, tuple[float, ...]], ...] = ()
    """Volumes that it owns, and when they should have got a snapshot lately and have none."""
    unheard: tuple[NodeId, ...] = ()
    """Those of `silent` that others hear: only the link to them is cut."""
    survivals_with_unheard: tuple[tuple[tuple[VolumeId, ...], Survived], ...] = ()
    """`survivals` as they are if what `unheard` have counts; () if there are none."""
    slow: tuple[DiskId, ...] = ()
    """Its disks whose usual access takes far too long."""
    put_back: tuple[DiskId, ...] = ()
    """Its disks that were put back from an older copy, and are not whole yet. Each counts as one more that is
    damaged."""
    unreachable: tuple[NodeId, ...] = ()
    """Nodes whose heartbeats it receives, but whose data port it cannot reach; () below level 5."""


class LeaseGranted(WireStruct, frozen=True, tag=91):
    """Control leader to node: your lease runs `seconds` from `asked` on your own clock, once your copy of the
    control state is at `revision`."""

    asked: float
    seconds: float
    term: int
    revision: int = 0
    cluster: str = ""


class RaftEnvelope(WireStruct, frozen=True, tag=92):
    """A Raft message, as `consensus/` spells it."""

    body: bytes
    cluster: str = ""


class EventNotice(WireStruct, frozen=True, tag=93):
    """An event, told to every node."""

    when: float
    code: str
    text: str
    cluster: str = ""


WireMessage = (
    Ok | Failed | Hello | Welcome | Ping
    | FragmentSpec | AppendFragment | Appended | ReadFragments | FragmentData | Fence | Fenced | SealFragment
    | DeleteFragment | ListFragments | FragmentList | RepairFragment | FindFragments
    | Scrub | ScrubProgress | ConfirmDisk | CompareFragments | Compared | LocateFragment | FragmentPlace
    | VolumeCall | Put | Delete | Written | Lookup | Found | LookupMany | FoundMany | ListKeys | KeyPage
    | SnapshotCreate | SnapshotDelete | SnapshotList | SnapshotRecord | SnapshotRecords | Grant | Granted
    | VolumeInfo | VolumeFacts | ListChanges | ChangePage | KeyHistory | KeyVersions
    | Restore | SnapshotHold | WriteMany | SnapshotClone | ExplainChunks | ChunkReports
    | HoldChanges | ChangeKeys | Watch | Changed | JoinKeys | SkipSequences
    | FetchView | View | CreateVolume | DeleteVolume | ListVolumes | Volumes | Transact | Transacted
    | JoinNode | Joined | FetchControlSnapshot | ControlSnapshot | FetchStatus | Status | FetchEvents | Events
    | CreateCredential | RevokeCredential | ListCredentials | Credentials | FlattenVolume | ChangePolicy
    | CreateAccessKey | FetchAccessKey | AccessKeyView | FetchAdmission | Admission
    | FetchDurability | Durability
    | ChangeNode | ChangeZone
    | MuteFact | UnmuteFact | FetchVitals | Vitals | AddDisk | DiskAdded
    | SetSchedule | ListSchedules | Schedules | SetBackupSchedule | NoteBackup
)  # fmt: skip
"""What a lane carries."""

BusMessage = Heartbeat | LeaseGranted | RaftEnvelope | EventNotice
"""What the bus carries, one to a message."""
