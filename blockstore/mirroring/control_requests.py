"""The control plane's side of mirroring: peers, the volumes that are paired with them, and their status.

A mirror record only makes the daemons run cycles for a volume. The volume's role is stored in the volume.

Changes of peers and mirrors need the role `admin`. They raise Unavailable if the timeout expired, in which
case they may or may not have happened.
"""

from __future__ import annotations

import math

from blockstore.client.cluster import ClusterSession
from blockstore.client.owner_session import OwnerSession
from blockstore.client.timeouts import TimeLimit, seconds
from blockstore.codec.messages import (
    ChangeMirror,
    ChangePeer,
    FetchMirrors,
    FetchPeerAccess,
    MirrorReport,
    Mirrors,
    MirrorView,
    PeerAccess,
    PeerView,
    RecordMirrorReport,
)
from blockstore.codec.wire.general_messages import Request, WireStruct, check_fields
from blockstore.config import MIRROR_INTERVAL_SECONDS
from blockstore.errors import InvalidRequest
from blockstore.ids import NodeId, VolumeId


async def add_peer(
    cluster: ClusterSession,
    name: str,
    address: str,
    credential: bytes,
    timeout: TimeLimit,
    *,
    bytes_per_second: int = 0,
    node: int = 0,
) -> None:
    """Add a peer, or replace the settings of the peer with this name. The peer is not contacted.

    Args:
        address: `tcp://host:port[,host:port…]`.
        credential: The content of a credential file of the peer, or nothing if it does not use TLS.
        bytes_per_second: The rate limit for all mirrors of the peer together, or 0 for none.
        node: The node that runs the copier, or 0 for the control plane leader.
    """
    if not address:
        raise InvalidRequest(f"Peer {name!r} needs an address, such as tcp://10.0.0.1:7440.")
    message = ChangePeer(name, address, cluster.next_request(), credential, bytes_per_second, NodeId(node))
    await _send(cluster, message, timeout)


async def remove_peer(cluster: ClusterSession, name: str, timeout: TimeLimit) -> None:
    """Remove a peer. Raise NotFound if it does not exist, and InvalidRequest if a mirror uses it."""
    await _send(cluster, ChangePeer(name, "", cluster.next_request()), timeout)


async def fetch_peers(cluster: ClusterSession, timeout: TimeLimit) -> tuple[PeerView, ...]:
    """Fetch all peers, without their credentials."""
    return (await _fetch_listing(cluster, VolumeId(0), timeout)).peers


async def fetch_peer_access(cluster: ClusterSession, name: str, timeout: TimeLimit) -> PeerAccess:
    """Fetch a peer with its credential, which needs the role `admin`. Raise NotFound if there is none."""
    return await _send(cluster, FetchPeerAccess(name), timeout)


async def check_deletion_delay(cluster: ClusterSession, delay: float | None, timeout: TimeLimit) -> None:
    """Raise InvalidRequest unless the cluster accepts this value of `delete_snapshots_after`."""
    if delay is None or delay == math.inf:
        return
    if isinstance(delay, bool) or not isinstance(delay, int | float) or not delay >= 0:
        raise InvalidRequest(f"The delay for deleting snapshots must be 0 seconds or more, not {delay!r}.")


async def add_mirror(
    session: OwnerSession,
    peer: str,
    remote: str,
    timeout: TimeLimit,
    *,
    interval_seconds: float = MIRROR_INTERVAL_SECONDS,
    delete_snapshots_after: float | None = None,
) -> None:
    """Pair the local volume with the volume `remote` of a peer, or change the interval of that pair.

    Raises:
        NotFound: The peer or the local volume does not exist.
        AlreadyExists: The local volume is paired with another volume.
    """
    if not peer:
        raise InvalidRequest("A mirror needs the name of a peer. `blockstore peer list` shows them.")
    cluster, volume = session.cluster, await _fetch_volume_id(session, timeout)
    await check_deletion_delay(cluster, delete_snapshots_after, timeout)
    delay = None if delete_snapshots_after is None else float(delete_snapshots_after)
    message = ChangeMirror(volume, peer, cluster.next_request(), remote, float(interval_seconds), delay)
    await _send(cluster, message, timeout)


async def remove_mirror(session: OwnerSession, timeout: TimeLimit) -> None:
    """Stop the cycles of the volume, if it has any. Its role and its data stay as they are."""
    cluster, volume = session.cluster, await _fetch_volume_id(session, timeout)
    await _send(cluster, ChangeMirror(volume, "", cluster.next_request()), timeout)


async def fetch_mirrors(cluster: ClusterSession, timeout: TimeLimit) -> tuple[MirrorView, ...]:
    """Fetch all mirrors with their latest reports."""
    return (await _fetch_listing(cluster, VolumeId(0), timeout)).mirrors


async def fetch_mirror(session: OwnerSession, timeout: TimeLimit) -> MirrorView | None:
    """Fetch the volume's mirror record, or None if it has none."""
    listing = await _fetch_listing(session.cluster, await _fetch_volume_id(session, timeout), timeout)
    return listing.mirrors[0] if listing.mirrors else None


async def record_report(session: OwnerSession, report: MirrorReport, timeout: TimeLimit) -> None:
    """Store the status of the volume's mirror. Do nothing if it has no mirror record."""
    cluster, volume = session.cluster, await _fetch_volume_id(session, timeout)
    await _send(cluster, RecordMirrorReport(volume, report, cluster.next_request()), timeout)


async def _fetch_volume_id(session: OwnerSession, timeout: TimeLimit) -> VolumeId:
    return session.volume or (await session.fetch_view(timeout)).volume


async def _fetch_listing(cluster: ClusterSession, volume: VolumeId, timeout: TimeLimit) -> Mirrors:
    return await _send(cluster, FetchMirrors(volume), timeout)


async def _send[R: WireStruct](cluster: ClusterSession, message: Request[R], timeout: TimeLimit) -> R:
    check_fields(message)
    return await cluster.control(message, cluster.caller.now() + seconds(timeout))
