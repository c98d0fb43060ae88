"""What a backup keeps of a versioned bucket: its current objects, and the state of versioning."""

from __future__ import annotations

from typing import NamedTuple

from msgspec.structs import replace

from blockstore.client.session import VolumeSession
from blockstore.client.versions import change_versioning, fetch_versioning
from blockstore.codec.messages import FetchUsage
from blockstore.config import OPERATION_SECONDS
from blockstore.errors import Busy, InvalidRequest, Unavailable

ENABLED, SUSPENDED, LOCKED = "enabled", "suspended", "locked"
"""The values of a backup version's `versioning`, which is empty for a volume that was never versioned."""


class OmittedHistory(NamedTuple):
    """A volume's state of versioning, and its number of noncurrent versions and delete markers."""

    versioning: str = ""
    n_versions: int | None = 0  # None if the owner has not finished counting.


async def fetch_omitted_history(session: VolumeSession) -> OmittedHistory:
    """Fetch what a backup of the volume would omit now."""
    setting = await fetch_versioning(session, OPERATION_SECONDS)
    if setting is None:
        return OmittedHistory()
    state = LOCKED if setting.is_locked else SUSPENDED if setting.is_suspended else ENABLED
    try:
        return OmittedHistory(state, (await session.request(FetchUsage(), OPERATION_SECONDS)).n_versions)
    except (Busy, Unavailable):  # A missing count must not cost a backup.
        return OmittedHistory(state, None)


async def start_versioning(session: VolumeSession, state: str) -> bool:
    """Give a bucket a backup's state of versioning, without a lock. Return False if it has its own."""
    if state not in (ENABLED, SUSPENDED, LOCKED):
        raise InvalidRequest(f"The backup has the unknown versioning {state[:40]!r}. Upgrade blockstore.")
    if await fetch_versioning(session, OPERATION_SECONDS) is not None:
        return False
    await change_versioning(
        session, lambda setting: replace(setting, is_suspended=state == SUSPENDED), OPERATION_SECONDS
    )
    return True
