"""Lookup and caching of NBD exports by name: `DEVICE` or `DEVICE@SNAPSHOT`."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Final

from blockstore.api.internal import resources_of, view_of
from blockstore.api.store import Store
from blockstore.bounded_cache import BoundedDict
from blockstore.client.history import fetch_snapshots
from blockstore.devices.reading import resolve_snapshot
from blockstore.errors import InvalidRequest, TakenOver
from blockstore.gateway.nbd.export import NbdExport
from blockstore.gateway.nbd.merging import StartTask
from blockstore.gateway.nbd.options import ALLOCATION, CHANGED_SINCE
from blockstore.gateway.nbd.presence import ClientPresence
from blockstore.gateway.nbd.retry import NbdRetry
from blockstore.gateway.nbd.writer_tokens import WriterTokenStore

SNAPSHOTS_MAX: Final = 8
"""Number of snapshot exports cached for later connections. Each has an index of up to 40 MB."""


class ExportRegistry:
    def __init__(
        self, store: Store, tokens: WriterTokenStore, start_task: StartTask, server: str = ""
    ) -> None:
        self._start_task = start_task
        self._store, self._tokens, self._server = store, tokens, server
        self.presence = ClientPresence(tokens)
        self._retry = NbdRetry("")
        self._devices: dict[str, NbdExport] = {}
        self._snapshots = BoundedDict[tuple[int, int], NbdExport](SNAPSHOTS_MAX)

    async def names(self) -> list[str]:
        """Fetch the names of all block devices in the store."""
        return [view.name for view in await self._retry(self._store.block_devices)]

    async def open(self, name: str) -> NbdExport:
        """Return the export with this name, prepared for a new connection.

        Raises:
            NotFound: The device or snapshot does not exist.
            InvalidRequest: The name is invalid.
            TakenOver: Another writer has taken over the device.
        """
        device, is_snapshot, snapshot = name.partition("@")
        if not device:
            raise InvalidRequest("An export name is required: DEVICE or DEVICE@SNAPSHOT.")
        attempt: AbstractContextManager[None] = nullcontext()
        if not is_snapshot and self._tokens.is_pending(device):
            attempt = self.presence.connected(device)
        with attempt:
            return await self._open(device, snapshot if is_snapshot else None)

    async def _open(self, device: str, snapshot: str | None) -> NbdExport:
        view = view_of(await self._retry(partial(self._store.block_device, device)))
        session = resources_of(self._store).find_session(view)
        if snapshot is not None:
            at = (await self._retry(partial(resolve_snapshot, session, snapshot, None))).sequence
            export = self._snapshots.get((view.volume, at)) or NbdExport(
                session, at, self._tokens, self._start_task
            )
            self._snapshots.keep((view.volume, at), export)
            await export.prepare()
            return export
        while True:
            cached = self._devices.get(device)
            if cached is None or cached.session.volume < view.volume:
                cached = self._devices[device] = NbdExport(
                    session, 0, self._tokens, self._start_task, self._server
                )
            try:
                await cached.prepare()
                return cached
            except TakenOver:
                if not await cached.is_forgotten():
                    raise
                if self._devices.get(device) is cached:  # another connection may have replaced it
                    del self._devices[device]

    async def contexts(self, export: NbdExport) -> dict[str, int]:
        """Return the export's metadata contexts, each with its `since` argument for `NbdExport.status`."""
        records = await export.retry(partial(fetch_snapshots, export.session, None))
        return {ALLOCATION: 0, **{CHANGED_SINCE + record.name: record.sequence for record in records}}
