"""Requests about mirrored sites and settings."""

from __future__ import annotations

from blockstore.client.cluster import ClusterSession
from blockstore.client.owner_session import OwnerSession
from blockstore.client.timeouts import TimeLimit, seconds
from blockstore.codec.messages import FetchMirrorSettings, FetchSite, SiteState
from blockstore.codec.wire.general_messages import Request, WireStruct, check_fields


async def send[R: WireStruct](cluster: ClusterSession, message: Request[R], timeout: TimeLimit) -> R:
    """Send one of the requests in `codec/wire/site_messages.py`."""
    check_fields(message)
    return await cluster.control(message, cluster.caller.now() + seconds(timeout))


async def fetch_site(cluster: ClusterSession, peer: str, timeout: TimeLimit) -> SiteState:
    """Fetch a peer's rule, its last report and its pairings."""
    return await send(cluster, FetchSite(peer), timeout)


async def fetch_differing(session: OwnerSession, timeout: TimeLimit) -> tuple[str, ...]:
    """Fetch the names of the settings that the mirror's last cycle left different from its source's."""
    volume = session.volume or (await session.fetch_view(timeout)).volume
    return (await send(session.cluster, FetchMirrorSettings(volume), timeout)).base.differing
