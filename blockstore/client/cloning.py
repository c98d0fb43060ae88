"""Creating and flattening clones of any kind of volume, and reporting the data they share."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime

from blockstore.client.cluster import require_volume
from blockstore.client.history import choose_snapshot, fetch_snapshots
from blockstore.client.session import VolumeSession
from blockstore.client.timeouts import TimeLimit, seconds
from blockstore.codec.messages import (
    FlattenVolume,
    ListVolumes,
    SnapshotClone,
    VolumeInfo,
    VolumeView,
)
from blockstore.errors import NotFound, kind_words
from blockstore.models.bucket import check_snapshot_name, check_volume_name
from blockstore.public import public


async def create_clone(
    session: VolumeSession, kind: str, snapshot: str | datetime, name: str, timeout: TimeLimit
) -> VolumeSession:
    """Clone a snapshot as the volume `name` and return a session for it.

    The session learns the clone's volume ID when it first fetches its view.

    Raises:
        NotFound: The snapshot does not exist.
        AlreadyExists: The name is in use.
    """
    kind_name = kind_words(kind)
    check_volume_name(kind_name, name)
    if isinstance(snapshot, str):
        check_snapshot_name(snapshot)
        snapshot_name = snapshot
    else:
        records = await fetch_snapshots(session, timeout)
        snapshot_name = choose_snapshot(session.name, records, snapshot, kind_name).name
    try:
        await session.request(SnapshotClone(snapshot_name, name), timeout)
    except NotFound as error:
        if error.kind == "snapshot":
            raise NotFound(
                f"snapshot {snapshot_name!r} of {kind_name} {session.name!r}", "snapshot", snapshot_name
            ) from None
        raise
    if session.owner is not None:
        session.cluster.prefer(session.owner)  # Other nodes may not know about the clone yet.
    return VolumeSession(session.cluster, name, kind)


@public("blockstore")
@dataclass(frozen=True, slots=True)
class Sharing:
    """How much data a volume shares with its clones.

    Deleting the volume copies nothing. The data that its clones need remains stored.
    """

    clones: tuple[str, ...]
    """The names of the clones, including clones of clones."""
    shared_bytes: int
    """An upper bound on the bytes that would remain stored for the clones, excluding redundancy."""
    copy_bytes: int
    """An upper bound on the total bytes that flattening all clones would copy."""


async def fetch_sharing(session: VolumeSession, timeout: TimeLimit) -> Sharing:
    """Fetch the names of a volume's clones and the amount of data that they share with it."""
    view = await session.fetch_view(timeout)
    cluster = session.cluster
    response = await cluster.control(ListVolumes(view.kind), cluster.caller.now() + seconds(timeout))
    clones = tuple(sorted(volume.name for volume in response.volumes if view.volume in volume.bases))
    if not clones:
        return Sharing((), 0, 0)
    stats = (await session.request(VolumeInfo(), timeout)).facts
    return Sharing(clones, int(stats["shared_with_clones_bytes"]), int(stats["clones_would_copy_bytes"]))


async def flatten(session: VolumeSession, timeout: TimeLimit) -> VolumeView:
    """Start flattening a clone in the background and return its current view."""
    cluster = session.cluster
    view = await session.fetch_view(timeout)  # Checks that a volume of this kind exists.
    message = FlattenVolume(view.name, cluster.next_request(), view.volume)
    return require_volume(await cluster.control(message, cluster.caller.now() + seconds(timeout)))
