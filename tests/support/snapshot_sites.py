"""Two embedded stores that mirror the bucket `data` in both directions, without background cycles."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from blockstore import aio
from blockstore.client.history import fetch_snapshots
from blockstore.codec.messages import SnapshotHold
from blockstore.daemon.one_shot import one_shot_command
from blockstore.mirroring import control_requests
from blockstore.mirroring.volumes import operations
from tests.support.waiting import LIMIT_SECONDS


class Site:
    """One store, which can be closed and opened again."""

    store: aio.Store
    bucket: aio.Bucket

    def __init__(self, path: Path, peer: str) -> None:
        self.path, self.peer = path, peer

    @asynccontextmanager
    async def open(self) -> AsyncIterator[None]:
        with one_shot_command():
            async with aio.open(self.path) as self.store:
                self.session = self.store._session("data")
                if await self.store.buckets():
                    self.bucket = await self.store.bucket("data")
                yield

    async def add_mirror(self, **options):
        await control_requests.add_peer(
            self.store._cluster, self.peer, "tcp://127.0.0.1:1", b"", LIMIT_SECONDS
        )
        status = await self.store.add_mirror("data", peer=self.peer, **options)
        self.bucket = await self.store.bucket("data")
        return status

    async def sync(self):
        return await self.store.sync_mirror("data")

    async def take(self, *names: str) -> None:
        for name in names:
            await self.bucket.snapshot(name)

    async def delete(self, *names: str) -> None:
        for name in names:
            await self.bucket.delete_snapshot(name)

    async def hold(self, *names: str, held: bool = True) -> None:
        for name in names:
            await self.session.request(SnapshotHold(name, held), LIMIT_SECONDS)

    async def holds(self) -> dict[str, bool]:
        """Return whether each snapshot is held, omitting those that mirroring took."""
        records = await fetch_snapshots(self.session, LIMIT_SECONDS)
        own = ("mirror-", "diverged-", "unverified-")
        return {record.name: record.held for record in records if not record.name.startswith(own)}


def create_sites(path: Path, monkeypatch: pytest.MonkeyPatch) -> tuple[Site, Site]:
    """Return Berlin and Munich, which reach each other within this process."""
    berlin, munich = Site(path / "berlin", "munich"), Site(path / "munich", "berlin")

    @asynccontextmanager
    async def connect_peer(name, *_):
        yield (berlin if name == "berlin" else munich).store._cluster

    monkeypatch.setattr(operations, "connect_peer", connect_peer)
    return berlin, munich


async def pair_sites(berlin: Site, munich: Site, **options) -> None:
    await berlin.store.create_bucket("data", exist_ok=True)
    await munich.add_mirror(**options)
    await berlin.add_mirror(**options)


async def switch_over(primary: Site, mirror: Site) -> None:
    await primary.store.demote("data")
    await mirror.store.promote("data")


@pytest.fixture
async def sites(days, tmp_path, monkeypatch) -> AsyncIterator[tuple[Site, Site]]:
    berlin, munich = create_sites(tmp_path, monkeypatch)
    async with berlin.open(), munich.open():
        await pair_sites(berlin, munich)
        yield berlin, munich
