"""Expiry of the snapshots that clients of release 0.6.0 take before a recursive `rm` in fsspec.

Like the undo snapshots of expiry passes, they are recognized by name, and the daily job deletes them after a
week by the cluster time unless they are held.
"""

from __future__ import annotations

import re
from typing import Final

from blockstore.client.history import fetch_snapshots
from blockstore.client.session import VolumeSession
from blockstore.client.timeouts import TimeLimit
from blockstore.codec.messages import SnapshotDelete
from blockstore.errors import NotFound, SnapshotHeld

RM_SNAPSHOT_SECONDS: Final = 7 * 86_400.0

_NAME = re.compile(r"before-rm-[0-9]{8}-[0-9]{6}-[0-9a-f]{8}")


def is_rm_snapshot(name: str) -> bool:
    """Return True for the name of such a snapshot."""
    return _NAME.fullmatch(name) is not None


async def prune_rm_snapshots(session: VolumeSession, now: float, timeout: TimeLimit) -> int:
    """Delete the snapshots that are a week old at the cluster time `now`, and return how many remain."""
    n_remaining = 0
    for snapshot in await fetch_snapshots(session, timeout):
        if is_rm_snapshot(snapshot.name):
            is_due = not snapshot.held and snapshot.created <= now - RM_SNAPSHOT_SECONDS
            n_remaining += not (is_due and await try_delete_snapshot(session, snapshot.name, timeout))
    return n_remaining


async def try_delete_snapshot(session: VolumeSession, name: str, timeout: TimeLimit) -> bool:
    """Delete a snapshot if it exists. Return False if a hold keeps it."""
    try:
        await session.request(SnapshotDelete(name), timeout)
    except SnapshotHeld:
        return False
    except NotFound as error:
        if error.kind != "snapshot":
            raise
    return True
