"""Applies the plans of `retention.py`. Each request is conditional on the state from which it was planned."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress

from blockstore.client.history import fetch_snapshots
from blockstore.client.session import VolumeSession
from blockstore.client.timeouts import TimeLimit
from blockstore.codec.messages import (
    REVISIONS_MAX,
    ReviseSnapshots,
    RoleState,
    SnapshotRecord,
    SnapshotRevision,
)
from blockstore.errors import PreconditionFailed, Unavailable
from blockstore.expiry.control_requests import fetch_cluster_time
from blockstore.mirroring.copying import retention
from blockstore.mirroring.copying.retention import SourceListing
from blockstore.mirroring.copying.transfer import REQUEST_SECONDS

CLOCK_SECONDS = 5.0
"""How long a cycle waits for a site's time before it leaves deletions to the next cycle."""


async def follow_snapshots(
    source: VolumeSession,
    listing: SourceListing,
    mirror: VolumeSession,
    role: RoleState,
    local: Sequence[SnapshotRecord],
    delay_seconds: float | None,
) -> dict[str, str]:
    """Apply the source's holds, deletions and names to a mirror, if continuity is proven.

    `role` and `local` are the mirror's. Return the new name of each renamed snapshot by its previous name.

    Raises:
        PreconditionFailed: The mirror or one of its snapshots changed meanwhile.
    """
    if not retention.is_continuous(role.published, listing, local):
        return {}
    current = {snapshot.name: snapshot for snapshot in local}

    async def apply(plan: Iterable[SnapshotRevision]) -> list[SnapshotRecord]:
        for revision in await _revise(mirror, role, plan, REQUEST_SECONDS):
            del current[revision.old.name]
            if revision.new is not None:
                current[revision.new.name] = revision.new
        return list(current.values())

    deletable = retention.find_deletable(await apply(retention.plan_notes(listing, local, role.published)))
    now = None
    if deletable and delay_seconds is not None:
        with suppress(Unavailable):
            now = (
                await fetch_cluster_time(mirror, CLOCK_SECONDS),
                await fetch_cluster_time(source, CLOCK_SECONDS),
            )
    local = await apply(retention.plan_deletions(deletable, delay_seconds, now))
    renamed: dict[str, str] = {}
    for renames in retention.plan_renames(listing.snapshots, local):
        await apply(renames)
        renamed |= {rename.old.name: rename.new.name for rename in renames if rename.new}
    return renamed


async def record_handover(
    demoted: VolumeSession, role: RoleState, mirror: VolumeSession, timeout: TimeLimit
) -> None:
    """Let a volume that was handed over follow the deletions that precede its first cycle as a mirror."""
    plan = retention.plan_handover(
        await fetch_snapshots(demoted, timeout), await fetch_snapshots(mirror, timeout)
    )
    with suppress(PreconditionFailed):  # A snapshot without a note is only kept longer.
        await _revise(demoted, role, plan, timeout, is_handover=True)


async def _revise(
    session: VolumeSession,
    role: RoleState,
    plan: Iterable[SnapshotRevision],
    timeout: TimeLimit,
    *,
    is_handover: bool = False,
) -> Sequence[SnapshotRevision]:
    revisions = tuple(plan)
    for start in range(0, len(revisions), REVISIONS_MAX):
        batch = revisions[start : start + REVISIONS_MAX]
        await session.request(ReviseSnapshots(role.generation, role.published, batch, is_handover), timeout)
    return revisions
