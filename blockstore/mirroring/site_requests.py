"""Requests about mirrored sites and settings. Below feature level 6, a cluster stores neither."""

from __future__ import annotations

from typing import TypeVar

from blockstore.client.cluster import ClusterSession
from blockstore.client.owner_session import OwnerSession
from blockstore.client.timeouts import TimeLimit, seconds
from blockstore.codec.feature_level import LEVEL_WITH_SITES
from blockstore.codec.messages import FetchMirrorSettings, FetchSite, SiteState
from blockstore.codec.wire.general_messages import Request, WireStruct, check_fields

R = TypeVar("R", bound=WireStruct)


async def send(cluster: ClusterSession, message: Request[R], timeout: TimeLimit) -> R:
    """Send one of the requests in `codec/wire/site_messages.py`, or raise InvalidRequest below level 6."""
    await cluster.require_level(LEVEL_WITH_SITES, "mirroring a whole site", timeout)
    check_fields(message)
    return await cluster.control(message, cluster.caller.now() + seconds(timeout))


async def fetch_site(cluster: ClusterSession, peer: str, timeout: TimeLimit) -> SiteState:
    """Fetch a peer's rule, its last report and its pairings."""
    if not await cluster.supports_level(LEVEL_WITH_SITES, timeout):
        return SiteState()
    return await send(cluster, FetchSite(peer), timeout)


async def fetch_differing(session: OwnerSession, timeout: TimeLimit) -> tuple[str, ...]:
    """Fetch the names of the settings that the mirror's last cycle left different from its source's."""
    if not await session.cluster.supports_level(LEVEL_WITH_SITES, timeout):
        return ()
    volume = session.volume or (await session.fetch_view(timeout)).volume
    return (await send(session.cluster, FetchMirrorSettings(volume), timeout)).base.differing
