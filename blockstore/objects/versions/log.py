"""The history of an object, merged from its versions and from the snapshots that contain it."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from blockstore.client.history import fetch_key_history
from blockstore.client.session import VolumeSession
from blockstore.client.timeouts import TimeLimit
from blockstore.client.versions import fetch_version_page, fetch_version_pages, fetch_versioning, stamp_of
from blockstore.codec.messages import Entry, KeyVersion, ListVersions
from blockstore.codec.versions import decode_stamp
from blockstore.errors import NotFound
from blockstore.models.bucket import is_missing_object, key_of
from blockstore.models.object_history import ObjectVersion, versions_of
from blockstore.objects.versions.reading import version_info_of


async def fetch_log(
    session: VolumeSession, name: str, timeout: TimeLimit, limit: int | None = None
) -> list[ObjectVersion]:
    """Return the history, newest first. If there is none, the owner's `NotFound` propagates.

    With `limit`, only one page of the newest versions is read. Older ones appear only if snapshots have them.
    """
    key, setting = key_of(name), await fetch_versioning(session, timeout)
    if setting is None:
        return versions_of(key, await fetch_key_history(session, key, timeout))
    entries: Sequence[Entry]
    if limit is None:
        pages = fetch_version_pages(session, ListVersions(key, is_exact=True), timeout)
        entries = [entry async for page in pages for entry in page]
    else:
        entries, _ = await fetch_version_page(session, ListVersions(key, limit=limit, is_exact=True), timeout)
    try:
        states = await fetch_key_history(session, key, timeout)
    except NotFound as error:
        if not (entries and is_missing_object(error)):
            raise
        states = []
    return _merge(key, entries, states, is_locked=setting.is_locked)


def _merge(
    key: bytes, entries: Sequence[Entry], states: Sequence[KeyVersion], *, is_locked: bool
) -> list[ObjectVersion]:
    """Return one row for each version. A version has several states if it was locked or was current twice."""
    rows: dict[int, ObjectVersion] = {}
    for entry in entries:
        version = version_info_of(entry, is_locked=is_locked)
        rows[stamp_of(entry).id] = ObjectVersion(
            version.name, version.info, version.is_current, 0, "", "", 0.0, version
        )
    for state, row in zip(states, versions_of(key, states), strict=True):
        if entries and not state.n_snapshots:
            continue
        version_id = decode_stamp(state.stamp, state.sequence).id
        if state.deleted and state.is_head and entries and stamp_of(entries[0]).is_marker:
            version_id = stamp_of(entries[0]).id
        if (newer := rows.get(version_id)) is None:
            rows[version_id] = replace(row, is_current=row.is_current and not entries)
        else:
            rows[version_id] = replace(
                newer,
                n_snapshots=newer.n_snapshots + row.n_snapshots,
                first_snapshot=row.first_snapshot,
                last_snapshot=newer.last_snapshot or row.last_snapshot,
                first_taken=row.first_taken,
            )
    return [row for _, row in sorted(rows.items(), key=lambda item: (not item[1].is_current, -item[0]))]
