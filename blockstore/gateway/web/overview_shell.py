"""Asks the store for what the first page shows.

Control says what there is. Figures come from the owner of each volume, and the page is needed most when some
owners are away: so they are asked side by side, and the page goes out without those that are late.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Final

import trio

from blockstore.api.devices.block_reading import fetch_size
from blockstore.api.store import Store
from blockstore.client.history import fetch_snapshots
from blockstore.codec.messages import VolumeView
from blockstore.config import OPERATION_SECONDS
from blockstore.errors import BlockStoreError, ProtocolViolation
from blockstore.gateway.web.overview_page import Figures, Overview

FIGURES_SECONDS = 3.0
"""How long the page waits for owners: about as long as a person does."""

N_ASKING: Final = 16
"""Volumes asked at once: a few late owners do not hold up the rest, and no node gets a flood."""


async def fetch_overview(store: Store) -> Overview:
    """Returns all that the first page shows. Unavailable when control does not answer."""
    status = await store.status()
    try:
        schedules, backups = await store.schedules(), await store.backup_schedules()
    except ProtocolViolation:  # nodes of an older release have no schedules
        schedules, backups = [], []
    figures: dict[str, Figures] = {}

    async def ask(volumes: Iterator[VolumeView]) -> None:
        for volume in volumes:
            with suppress(BlockStoreError):
                figures[volume.name] = await _fetch_figures(store, volume)

    live = {node.node for node in status.nodes if node.live}
    served = (volume for volume in status.volumes if volume.owner in live)
    with trio.move_on_after(FIGURES_SECONDS):
        async with trio.open_nursery() as nursery:
            for _ in range(N_ASKING):
                nursery.start_soon(ask, served)
    return Overview(status, schedules, backups, figures)


async def _fetch_figures(store: Store, volume: VolumeView) -> Figures:
    session = store.session(volume.name, volume.kind, volume.volume)
    snapshots = await fetch_snapshots(session, OPERATION_SECONDS)
    amount = None
    if volume.kind == "bucket":
        amount = int((await store.bucket_of(volume).facts())["keys"])
    elif volume.kind == "block":
        amount = await fetch_size(session, 0, OPERATION_SECONDS)
    return Figures(
        len(snapshots), max((one.created for one in snapshots if one.scheduled), default=0), amount
    )
