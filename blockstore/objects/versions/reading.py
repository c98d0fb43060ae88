"""Reading and listing the versions of objects, in the types of the public API."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import suppress

from blockstore.client.session import VolumeSession
from blockstore.client.timeouts import TimeLimit
from blockstore.client.versions import (
    VersionRef,
    conflict_attempts,
    fetch_version_entry,
    fetch_version_page,
    fetch_versioning,
    format_version_id,
    locate_version,
    parse_version_id,
    stamp_of,
)
from blockstore.codec.messages import NEWEST_ID, NULL_ID, Entry, ListVersions, clip
from blockstore.codec.versions import COMPLIANCE, GOVERNANCE, is_head, object_key
from blockstore.errors import InvalidRequest, NotFound, PreconditionFailed
from blockstore.models.bucket import ObjectInfo, describe_object, info_of, key_of, name_of, prefix_key
from blockstore.models.object_history import RetentionMode, VersionId, VersionInfo
from blockstore.objects.object_reader import OpenVersion

PAGE_VERSIONS = 1_000
MODE_NAMES: dict[int, RetentionMode] = {GOVERNANCE: "governance", COMPLIANCE: "compliance"}


def ref_of(name: str, version: VersionId) -> VersionRef:
    """Validate a name and a version ID. No ID stands for whichever version is current."""
    if isinstance(version, str):
        return key_of(name), parse_version_id(version)
    if type(version) is not int or not NULL_ID < version < NEWEST_ID:
        raise InvalidRequest(
            f"Invalid version {version!r}. Pass the `id` of a version, or the `sequence` that `put` returned."
        )
    return key_of(name), version


def object_info_of(entry: Entry) -> ObjectInfo:
    """Describe a version that is not a delete marker.

    The sequence of a hidden key is the ID of the *next* version, so it must never reach a caller.
    """
    sequence = entry.sequence if is_head(entry.key) else stamp_of(entry).id
    return info_of(object_key(entry.key), sequence, entry.meta, entry.size, entry.crc)


def version_info_of(entry: Entry, *, is_locked: bool) -> VersionInfo:
    """Describe a version. Its locks count only if the bucket `is_locked`, because clones inherit stamps."""
    stamp = stamp_of(entry)
    mode = MODE_NAMES.get(stamp.mode) if is_locked else None
    return VersionInfo(
        name=name_of(object_key(entry.key)),
        id=format_version_id(stamp),
        info=None if stamp.is_marker else object_info_of(entry),
        is_current=is_head(entry.key),
        created=stamp.created,
        mode=mode,
        retain_until=stamp.until if mode else None,
        legal_hold=is_locked and stamp.is_held,
    )


async def fetch_is_locked(session: VolumeSession, timeout: TimeLimit) -> bool:
    setting = await fetch_versioning(session, timeout)
    return setting is not None and setting.is_locked


async def stat_version(session: VolumeSession, ref: VersionRef, timeout: TimeLimit) -> ObjectInfo:
    entry = await fetch_version_entry(session, ref, timeout)
    check_not_marker(session.name, entry)
    return object_info_of(entry)


async def open_version(session: VolumeSession, ref: VersionRef, timeout: TimeLimit) -> OpenVersion:
    location, inline = await locate_version(session, ref, 0, -1, timeout)
    check_not_marker(session.name, location.entry)
    return OpenVersion(object_info_of(location.entry), location, inline, 0, timeout)


async def read_version(
    session: VolumeSession, ref: VersionRef, start: int, end: int, timeout: TimeLimit
) -> bytes:
    """Return the bytes `[start, end)` of a version. An `end` of -1 means its end."""
    attempts = conflict_attempts(session, timeout)
    while True:
        next(attempts)
        location, inline = await locate_version(session, ref, start, end, timeout)
        check_not_marker(session.name, location.entry)
        if inline is not None:
            return inline
        with suppress(PreconditionFailed, NotFound):  # The next lookup tells whether it has moved or is gone.
            return await session.fetch_version(location, 0, *clip(start, end, location.entry.size), timeout)


def check_not_marker(bucket: str, entry: Entry) -> None:
    """Raise `NotFound` for a delete marker, which has no content."""
    if (stamp := stamp_of(entry)).is_marker:
        version, subject = format_version_id(stamp), describe_object(bucket, name_of(object_key(entry.key)))
        error = NotFound(
            f"content in version {version} of {subject}, which is a delete marker", "version", version
        )
        error.next_step = "Choose an older version."
        raise error


class VersionCursor:
    """The position in a listing of versions. It holds no session, so any session can fetch the next page."""

    def __init__(self, prefix: str) -> None:
        self._request: ListVersions | None = ListVersions(prefix_key(prefix), limit=PAGE_VERSIONS)

    async def fetch(self, session: VolumeSession, timeout: TimeLimit) -> list[VersionInfo]:
        """Fetch the next page, which is empty at the end of the listing."""
        if self._request is None:
            return []
        is_locked = await fetch_is_locked(session, timeout)
        entries, self._request = await fetch_version_page(session, self._request, timeout)
        return [version_info_of(entry, is_locked=is_locked) for entry in entries]


class VersionIterator(AsyncIterator[VersionInfo]):
    """A listing of versions. Unlike a generator, it needs no closing and can continue after an error."""

    def __init__(self, session: VolumeSession, prefix: str, timeout: TimeLimit) -> None:
        self._session, self._cursor, self._timeout = session, VersionCursor(prefix), timeout
        self._page: list[VersionInfo] = []

    async def __anext__(self) -> VersionInfo:
        self._page = self._page or (await self._cursor.fetch(self._session, self._timeout))[::-1]
        if not self._page:
            raise StopAsyncIteration
        return self._page.pop()
