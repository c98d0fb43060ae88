"""One cycle of the copier, which brings a mirror up to date with its source."""

from __future__ import annotations

from blockstore.client.session import VolumeSession
from blockstore.mirroring.cycle import CycleProgress, CycleResult, OnProgress
from blockstore.mirroring.fetcher_driver import LocalValues
from blockstore.mirroring.window import Window

__all__ = ["CycleProgress", "CycleResult", "revert_unpublished", "run_cycle"]


async def run_cycle(
    source_session: VolumeSession,
    mirror_session: VolumeSession,
    *,
    window: Window,
    values: LocalValues | None = None,
    progress: OnProgress | None = None,
) -> CycleResult:
    """Copy and publish the source's new named snapshots, and then its current state.

    The mirror must already follow the source in its generation. Of a demoted source, the last state is the
    snapshot that it publishes. The function needs trio.
    """
    raise NotImplementedError


async def revert_unpublished(mirror_session: VolumeSession, until: int, name: str) -> None:
    """Undo all unpublished writes, and publish the unchanged state again as snapshot `name` at `until`."""
    raise NotImplementedError
