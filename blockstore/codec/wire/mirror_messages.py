"""Messages for the peers and mirrors of a cluster.

`messages.py` states the rules for all messages and re-exports these.
"""

from __future__ import annotations

from blockstore.codec.wire.general_messages import Ok, Request, WireStruct
from blockstore.ids import NodeId, RequestId, VolumeId


class MirrorReport(WireStruct, frozen=True):
    """What the copier last observed about a pair of volumes."""

    time: float  # Unix time.
    role: str = ""  # The role of the local volume. Empty if unknown.
    peer_role: str = ""  # The role of the peer's volume. Empty if unknown.
    equal_at: float = 0.0  # The last Unix time at which both sides are known to have been equal, or 0.
    pending_bytes: int = 0  # The bytes that the current transfer has listed but not yet copied.
    copied_bytes: int = 0  # The bytes copied since the mirror was added.
    bytes_per_second: float = 0.0  # The rate of the current or last transfer.
    error: str = ""  # Why the last cycle failed. Empty if it succeeded.
    is_one_way: bool = False  # The peer has no mirror record, so it would not notice a forced promotion.
    diverged: tuple[str, ...] = ()  # The local snapshots that hold diverged writes.
    n_snapshots: int = 0  # The number of local snapshots.
    reused_name: str = ""  # A snapshot name that has older data here than the peer last gave it.
    omits_versions: bool = False  # One side has object versions that the other's release cannot store.


class PeerView(WireStruct, frozen=True):
    """A peer without its credential."""

    name: str
    address: str  # tcp://host:port[,host:port…]
    bytes_per_second: int  # The rate limit, or 0 for none.
    node: NodeId  # The node that runs the copier, or 0 for the current leader.
    has_credential: bool


class MirrorView(WireStruct, frozen=True):
    """A local volume that is paired with a volume of a peer."""

    name: str
    volume: VolumeId
    kind: str
    peer: str
    remote: str  # The volume's name at the peer.
    interval_seconds: float
    since: float  # The Unix time at which the mirror was added.
    report: MirrorReport | None
    lag_seconds: float | None  # The age of `report.equal_at`. None before the first copy is complete.
    delete_snapshots_after: float | None = None  # In seconds. None keeps snapshots that the peer deleted.


class Mirrors(WireStruct, frozen=True, tag=237):
    peers: tuple[PeerView, ...]
    mirrors: tuple[MirrorView, ...]


class FetchMirrors(Request[Mirrors], frozen=True, tag=236):
    """A request for all peers and mirrors, or only for the mirror of `volume` if that is not 0."""

    volume: VolumeId = VolumeId(0)


class ChangePeer(Request[Ok], frozen=True, tag=238):
    """A request to add or replace a peer, or to remove it if `address` is empty."""

    name: str
    address: str
    request: RequestId
    credential: bytes = b""  # A PEM bundle. Empty if the peer does not use TLS.
    bytes_per_second: int = 0
    node: NodeId = NodeId(0)

    def __repr__(self) -> str:
        return f"ChangePeer({self.name!r}, {self.address!r})"


class ChangeMirror(Request[Ok], frozen=True, tag=239):
    """A request to pair a volume with one of a peer, or to remove its record if `peer` is empty."""

    volume: VolumeId
    peer: str
    request: RequestId
    remote: str = ""
    interval_seconds: float = 0.0
    delete_snapshots_after: float | None = None  # None changes nothing, and infinity turns it off.


class RecordMirrorReport(Request[Ok], frozen=True, tag=240):
    """A request to store a report. It does nothing if the volume has no mirror record."""

    volume: VolumeId
    report: MirrorReport
    request: RequestId


class PeerAccess(WireStruct, frozen=True, tag=243):
    """A peer with the secret that is needed to connect to it."""

    peer: PeerView
    credential: bytes

    def __repr__(self) -> str:
        return f"PeerAccess({self.peer!r})"


class FetchPeerAccess(Request[PeerAccess], frozen=True, tag=241):
    """A request for a peer's credential. Only administrators and nodes may send it."""

    name: str
