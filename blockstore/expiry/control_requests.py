"""The control plane's side of expiry rules: their confirmation, the last pass, and cluster time.

The rules are stored in the volume. The record `expiry/<volume id>` makes the daily job visit the bucket, and
a pass deletes nothing unless the record holds the digest of the volume's rules. To change rules, call
`register`, write them to the volume, and call `confirm` (or `forget` if none are left). A crash between
these steps leaves rules that are reported as unconfirmed.

Every change needs the role `write`. It raises NotFound if the bucket was deleted, and Unavailable if the
timeout expired, in which case it may or may not have happened.
"""

from __future__ import annotations

from blockstore import config
from blockstore.chunk.cluster_clocks import fetch_majority_time
from blockstore.chunk.node_table import address_in
from blockstore.client.acting_key import ACTING_KEY
from blockstore.client.cluster import ClusterSession
from blockstore.client.owner_session import OwnerSession
from blockstore.client.timeouts import TimeLimit, seconds
from blockstore.codec.messages import (
    ChangeExpiry,
    ExpiryRun,
    ExpiryState,
    FetchExpiry,
    RecordExpiryRun,
)
from blockstore.codec.wire.general_messages import check_fields
from blockstore.errors import Unavailable
from blockstore.ids import NodeId, VolumeId


async def fetch_expiry_state(session: OwnerSession, timeout: TimeLimit) -> ExpiryState | None:
    """Fetch the bucket's current expiry state, or None if it has no record."""
    states = await _fetch_states(session.cluster, await _fetch_volume_id(session, timeout), timeout)
    return states[0] if states else None


async def register(session: OwnerSession, timeout: TimeLimit) -> None:
    """Make sure that the daily job visits the bucket. This neither confirms nor suspends any rules."""
    await _change(session, "register", timeout)


async def confirm(session: OwnerSession, digest: bytes, timeout: TimeLimit) -> None:
    """Allow passes to delete objects while the bucket's rules have this digest (1 to 64 bytes)."""
    await _change(session, "confirm", timeout, digest=digest)


async def suspend(session: OwnerSession, timeout: TimeLimit) -> None:
    """Record that the bucket has rules that need confirmation, for example because they were restored."""
    await _change(session, "suspend", timeout)


async def forget(session: OwnerSession, timeout: TimeLimit) -> None:
    """Record that the bucket has no rules. The daily job deletes its undo snapshots, and then the record."""
    await _change(session, "forget", timeout)


async def remove_record(session: OwnerSession, revision: int, timeout: TimeLimit) -> None:
    """Delete the bucket's record, unless it has changed since `revision`."""
    await _change(session, "remove", timeout, revision=revision)


async def record_run(session: OwnerSession, run: ExpiryRun, timeout: TimeLimit, *, revision: int = 0) -> None:
    """Store the result of a pass over the whole bucket.

    Do nothing if the bucket has no record, or if `revision` is given and the record has changed since.
    """
    cluster = session.cluster
    message = RecordExpiryRun(await _fetch_volume_id(session, timeout), run, cluster.next_request(), revision)
    check_fields(message)
    await cluster.control(message, cluster.caller.now() + seconds(timeout))


async def fetch_cluster_time(session: OwnerSession, timeout: TimeLimit) -> float:
    """Fetch a Unix time that a majority of the nodes' clocks has reached. The client's clock has no part.

    Raises:
        Unavailable: Too few nodes responded before the timeout expired.
    """
    cluster = session.cluster
    deadline = cluster.caller.now() + seconds(timeout)
    return await cluster.retry(lambda: _read_clocks(cluster, deadline), deadline)


async def _read_clocks(cluster: ClusterSession, deadline: float) -> float:
    """Ask every member for its time once, and return the cluster time."""
    view = await cluster.fetch_view("", deadline)
    machines = {node.node: node.machine for node in view.nodes}
    clocks: dict[NodeId, float] = {}
    addresses = {node.node: cluster.find_address(node.node) or address_in(view, node) for node in view.nodes}
    until = min(deadline, cluster.caller.now() + config.ATTEMPT_SECONDS)
    time = await fetch_majority_time(cluster.caller, machines, addresses, clocks, until)
    if time is None:
        raise Unavailable(
            f"Cannot determine the cluster's time: {len(clocks)} of {len(machines)} nodes responded, but a "
            "majority of the nodes and of the machines must."
        ).with_remedy("Check `blockstore cluster status`.")
    return time


async def _fetch_volume_id(session: OwnerSession, timeout: TimeLimit) -> VolumeId:
    return session.volume or (await session.fetch_view(timeout)).volume


async def _fetch_states(
    cluster: ClusterSession, volume: VolumeId, timeout: TimeLimit
) -> tuple[ExpiryState, ...]:
    return (await cluster.control(FetchExpiry(volume), cluster.caller.now() + seconds(timeout))).states


async def _change(
    session: OwnerSession, action: str, timeout: TimeLimit, *, digest: bytes = b"", revision: int = 0
) -> None:
    cluster = session.cluster
    volume = await _fetch_volume_id(session, timeout)
    message = ChangeExpiry(volume, action, cluster.next_request(), digest, revision, ACTING_KEY.get())
    check_fields(message)
    await cluster.control(message, cluster.caller.now() + seconds(timeout))
