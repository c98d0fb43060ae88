"""The state of versioning as a backup records it, for restores without the bucket's history."""

from __future__ import annotations

from msgspec.structs import replace

from blockstore.client.session import VolumeSession
from blockstore.client.versions import change_versioning, fetch_versioning
from blockstore.codec.messages import SkipSequences
from blockstore.codec.versions import VersioningSetting
from blockstore.config import OPERATION_SECONDS
from blockstore.errors import InvalidRequest
from blockstore.volume.versions.id_ranges import choose_skip_target

ENABLED, SUSPENDED, LOCKED = "enabled", "suspended", "locked"
"""The values of a backup version's `versioning`, which is empty for a volume that was never versioned."""


def describe_versioning(setting: VersioningSetting | None) -> str:
    if setting is None:
        return ""
    return LOCKED if setting.is_locked else SUSPENDED if setting.is_suspended else ENABLED


async def skip_used_ids(session: VolumeSession, sequence: int) -> None:
    """Keep later versions clear of the IDs that a lost bucket used before and after `sequence`."""
    await session.request(SkipSequences(choose_skip_target(sequence, session.cluster.rng)), OPERATION_SECONDS)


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
