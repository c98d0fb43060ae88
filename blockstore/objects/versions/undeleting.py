"""Bringing deleted objects back from their versions.

The newest remaining version of a name is copied by reference, on condition that the delete marker that was
listed is still current. Nothing is overwritten or destroyed, so the role `edit` suffices.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from typing import NamedTuple

from blockstore.client.session import VolumeSession
from blockstore.client.timeouts import TimeLimit
from blockstore.client.versions import fetch_version_pages, fetch_versioning, stamp_of
from blockstore.codec.messages import ABSENT, Entry, KeyMutation, ListVersions
from blockstore.codec.versions import VersioningSetting, is_head, object_key
from blockstore.errors import InvalidRequest
from blockstore.models.bucket import key_of, name_of, prefix_key
from blockstore.models.object_history import Change, UndeleteResult
from blockstore.objects.conditional_changes import ConditionalChange, apply_each
from blockstore.objects.restoring import ObjectRestorePlan, OnChanges
from blockstore.objects.versions import reading

BATCH_NAMES = 100
"""A request has four keys for each name, and must fit a record even with the longest names."""
CLOCK_LAG_SECONDS = 1.0
"""By this much, the cluster's clocks, which date a marker, may be behind the caller's."""


class _DeletedObject(NamedTuple):
    marker: Entry
    version: Entry

    @property
    def key(self) -> bytes:
        """The visible key of the name."""
        return object_key(self.marker.key)


async def undelete(
    session: VolumeSession,
    plan: ObjectRestorePlan,
    since: float,
    *,
    dry_run: bool,
    on_changes: OnChanges | None,
    timeout: TimeLimit,
) -> UndeleteResult:
    """Bring back the plan's objects that were deleted at or after the Unix time `since`."""
    await check_enabled(session, timeout)
    n_added, blocked = 0, list[str]()
    for listing in listings_of(plan):
        async with aclosing(_fetch_deleted(session, listing, since, timeout)) as batches:
            async for batch in batches:
                changed = [] if dry_run else await _copy_unchanged(session, batch, timeout)
                added = [
                    reading.object_info_of(deleted.version) for deleted in batch if deleted.key not in changed
                ]
                n_added += len(added)
                blocked += map(name_of, changed)
                if added and on_changes is not None:
                    on_changes([Change("added", info.name, None, info) for info in added])
    return UndeleteResult(n_added, tuple(blocked))


def listings_of(plan: ObjectRestorePlan) -> list[ListVersions]:
    """Return the requests that begin to list the versions of the plan's objects."""
    if plan.names is None:
        return [ListVersions(prefix_key(plan.prefix), limit=reading.PAGE_VERSIONS)]
    return [ListVersions(key_of(name), is_exact=True) for name in dict.fromkeys(plan.names)]


async def check_enabled(session: VolumeSession, timeout: TimeLimit) -> VersioningSetting:
    """Return the bucket's setting, or raise `InvalidRequest` if a write could destroy a version."""
    setting = await fetch_versioning(session, timeout)
    if setting is None:
        raise InvalidRequest(
            f"Bucket {session.name!r} does not keep versions. Restore from a snapshot instead."
        )
    if setting.is_suspended:
        raise InvalidRequest(
            f"Versioning of bucket {session.name!r} is suspended, so a write could destroy a null version. "
            f"Run `blockstore bucket versioning {session.name} on` first."
        )
    return setting


async def _fetch_deleted(
    session: VolumeSession, listing: ListVersions, since: float, timeout: TimeLimit
) -> AsyncGenerator[list[_DeletedObject]]:
    """Yield batches of deleted objects. The oldest of several successive markers dates the deletion."""
    batch: list[_DeletedObject] = []
    marker: Entry | None = None
    async with aclosing(fetch_version_pages(session, listing, timeout)) as pages:
        async for page in pages:
            for entry in page:
                stamp = stamp_of(entry)
                if not stamp.is_marker:
                    if marker is not None and object_key(marker.key) == object_key(entry.key):
                        batch.append(_DeletedObject(marker, entry))
                    marker = None
                elif stamp.created + CLOCK_LAG_SECONDS < since:
                    marker = None
                elif is_head(entry.key):
                    marker = entry
                if len(batch) == BATCH_NAMES:
                    yield batch
                    batch = []
    if batch:
        yield batch


async def _copy_unchanged(
    session: VolumeSession, batch: Sequence[_DeletedObject], timeout: TimeLimit
) -> list[bytes]:
    """Bring back the objects that are still as listed, and return the other keys."""
    changes = [copy_over(deleted.marker, deleted.version) for deleted in batch]
    sequences = await apply_each(session, changes, timeout)
    return [deleted.key for deleted, sequence in zip(batch, sequences, strict=True) if not sequence]


def copy_over(marker: Entry, version: Entry) -> ConditionalChange:
    """Return the change that makes a copy of `version` current in place of a delete marker."""
    mutation = KeyMutation(object_key(marker.key), expected=ABSENT, source=version.key)
    return ConditionalChange(mutation, ((marker.key, marker.sequence), (version.key, version.sequence)))
