"""The arguments of Object Lock in the public API, and the deletion of a bucket that has the lock."""

from __future__ import annotations

from contextlib import suppress
from datetime import datetime

from msgspec.structs import replace

from blockstore.client.session import VolumeSession
from blockstore.client.timeouts import TimeLimit
from blockstore.client.versions import change_versioning
from blockstore.client.volume_sessions import VolumeSessions
from blockstore.codec.messages import GUARD_LOCKED, GUARD_VERSIONED
from blockstore.codec.versions import NO_RETENTION, VersioningSetting
from blockstore.codec.versions import RETENTION_DAYS_MAX as RETENTION_DAYS_MAX
from blockstore.errors import BlockStoreError, InvalidRequest, ObjectLocked, ReadOnlyVolume
from blockstore.objects.versions.reading import MODE_NAMES

DAY_SECONDS = 86_400
REOPEN_SECONDS = 5.0


def lock_setting(mode: str | None, days: int | None) -> VersioningSetting:
    """Return the setting of a locked bucket with this default retention, or with none."""
    if mode is None and days is None:
        return VersioningSetting(is_locked=True)
    if mode is None or type(days) is not int or not 0 < days <= RETENTION_DAYS_MAX:
        raise InvalidRequest(
            f"A default retention needs a mode, and a whole number of days from 1 to {RETENTION_DAYS_MAX:,}."
        )
    return VersioningSetting(is_locked=True, mode=_parse_mode(mode), days=days)


def parse_retention(mode: str | None, until: datetime | float | None, now: float) -> tuple[int, float]:
    """Return the mode and the Unix time of a version's retention. Both are 0 for no retention."""
    if mode is None and until is None:
        return NO_RETENTION, 0.0
    if mode is None or until is None:
        raise InvalidRequest("A retention needs both a mode and a date.")
    end = unix_time_of(until)
    if not now < end <= now + RETENTION_DAYS_MAX * DAY_SECONDS:
        raise InvalidRequest("A retention must end in the future, and within 100 years.")
    return _parse_mode(mode), end


def unix_time_of(time: object) -> float:
    """Validate a `datetime` or a Unix time. A naive `datetime` is in local time."""
    with suppress(OverflowError, ValueError):
        if isinstance(time, datetime):
            return time.timestamp()
        if isinstance(time, int | float) and not isinstance(time, bool) and time >= 0:
            return float(time)
    raise InvalidRequest(f"Invalid time {time!r}. Pass a datetime or a Unix time.")


def _parse_mode(mode: str) -> int:
    for number, name in MODE_NAMES.items():
        if mode in (name, name.upper()):
            return number
    raise InvalidRequest(f"Invalid retention mode {mode!r}. Use 'governance' or 'compliance'.")


async def delete_bucket(
    volumes: VolumeSessions, session: VolumeSession, timeout: TimeLimit, *, even_locked: bool
) -> None:
    """Delete a bucket with its versions. A locked bucket must have none, unless `even_locked` is set."""
    try:
        await volumes.delete(session, timeout, GUARD_VERSIONED)
    except ObjectLocked:
        if even_locked:
            await volumes.delete(session, timeout, GUARD_LOCKED)
        elif not await _try_delete_empty(volumes, session, timeout):
            raise


async def _try_delete_empty(volumes: VolumeSessions, session: VolumeSession, timeout: TimeLimit) -> bool:
    """Close the bucket to writes and delete it. Return False if it has a version or is read-only.

    The bucket keeps its lock throughout, and stays closed if this process dies between the two steps.
    """
    try:
        await change_versioning(session, lambda setting: replace(setting, is_deleting=True), timeout)
        await volumes.delete(session, timeout, GUARD_VERSIONED)
    except ObjectLocked, ReadOnlyVolume:
        return False
    except BaseException:
        # If this fails too, the error of the next write says how to reopen the bucket.
        with session.cluster.caller.shield(REOPEN_SECONDS), suppress(BlockStoreError):
            await change_versioning(session, lambda setting: setting, REOPEN_SECONDS)
        raise
    return True
