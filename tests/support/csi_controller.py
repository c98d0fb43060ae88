"""The calls of the CSI sidecars, and a controller whose requests to the store a test can intercept."""

from __future__ import annotations

from collections.abc import Callable, Generator
from contextlib import contextmanager
from itertools import count
from typing import Any, cast

import pytest

import blockstore
from blockstore.gateway.csi import messages
from blockstore.gateway.csi.controller import CsiController
from blockstore.gateway.csi.controller_store import RECORDS_BUCKET, ControllerStore
from blockstore.gateway.csi.errors import CsiError, StatusCode
from blockstore.gateway.csi.messages import AccessMode, CsiSnapshot, CsiVolume
from blockstore.ids import MiB
from tests.support.csi_client import CsiClient, mount_capability, serving
from tests.support.waiting import wait_for

READ_ONLY = AccessMode.MULTI_NODE_READER_ONLY


class Sidecars:
    def __init__(self, client: CsiClient) -> None:
        self.client = client
        self.before_step: Callable[[str], object] = lambda step: None
        """Runs in the controller before each of its requests to the store."""

    def create(
        self,
        name: str,
        size: int = MiB,
        *,
        limit: int = 0,
        snapshot: str = "",
        volume: str = "",
        mode: int = AccessMode.MULTI_NODE_MULTI_WRITER,
        **parameters: str,
    ) -> CsiVolume:
        source = messages.VolumeContentSource(
            messages.SnapshotSource(snapshot) if snapshot else None,
            messages.VolumeSource(volume) if volume else None,
        )
        response = self.client.call(
            messages.CREATE_VOLUME,
            name=name,
            capacity_range=messages.CapacityRange(size, limit) if size or limit else None,
            volume_capabilities=(mount_capability(mode),),
            parameters=parameters,
            volume_content_source=source if snapshot or volume else None,
        )
        assert response.volume is not None
        return response.volume

    def delete(self, volume_id: str) -> None:
        self.client.call(messages.DELETE_VOLUME, volume_id=volume_id)

    def expand(self, volume_id: str, size: int) -> int:
        response = self.client.call(
            messages.CONTROLLER_EXPAND_VOLUME,
            volume_id=volume_id,
            capacity_range=messages.CapacityRange(size),
        )
        assert not response.node_expansion_required
        return response.capacity_bytes

    def snapshot(self, name: str, volume_id: str) -> CsiSnapshot:
        response = self.client.call(messages.CREATE_SNAPSHOT, name=name, source_volume_id=volume_id)
        assert response.snapshot is not None
        return response.snapshot

    def delete_snapshot(self, snapshot_id: str) -> None:
        self.client.call(messages.DELETE_SNAPSHOT, snapshot_id=snapshot_id)

    def volume_ids(self, **fields: Any) -> list[str]:
        entries = self.client.call(messages.LIST_VOLUMES, **fields).entries
        return [cast(CsiVolume, entry.volume).volume_id for entry in entries]

    def snapshot_ids(self, **fields: Any) -> list[str]:
        entries = self.client.call(messages.LIST_SNAPSHOTS, **fields).entries
        return [cast(CsiSnapshot, entry.snapshot).snapshot_id for entry in entries]


@contextmanager
def running_controller(store: blockstore.Store) -> Generator[Sidecars]:
    steps = ControllerStore(store)

    class InterceptedStore:
        def __getattr__(self, name: str) -> Any:
            sidecars.before_step(name)
            return getattr(steps, name)

    with serving(CsiController(cast(ControllerStore, InterceptedStore())).routes()) as client:
        sidecars = Sidecars(client)
        yield sidecars


@contextmanager
def fails_with(code: StatusCode) -> Generator[None]:
    with pytest.raises(CsiError) as raised:
        yield
    assert raised.value.code == code, raised.value


def open_handle(store: blockstore.Store, handle: str) -> blockstore.FileTree:
    """Open a volume or snapshot as a node would mount it."""
    name, _, snapshot = handle.partition("@")
    return store.file_tree(name).at(snapshot) if snapshot else store.file_tree(name)


def tree_names(store: blockstore.Store) -> list[str]:
    return [view.name for view in store.file_trees()]


def snapshot_names(store: blockstore.Store, tree: str) -> list[str]:
    return [snapshot._record.name for snapshot in store.file_tree(tree).snapshots() if snapshot._record]


def record_names(store: blockstore.Store) -> list[str]:
    return [entry.name for entry in store.create_bucket(RECORDS_BUCKET, exist_ok=True).list()]


def create_source(store: blockstore.Store, sidecars: Sidecars) -> str:
    volume = sidecars.create("source").volume_id
    store.file_tree(volume).write("/file", b"data")
    return volume


def interleave(
    sidecars: Sidecars, step: int, action: Callable[[], object], call: Callable[[], object]
) -> bool:
    """Run `action` before a step of `call`, and retry `call` if it is ABORTED.

    Return False if the call has fewer steps, in which case `action` did not run.
    """
    steps = count()
    sidecars.before_step = lambda _: next(steps) == step and action()
    try:
        call()
    except CsiError as error:
        if error.code != StatusCode.ABORTED:
            raise
        call()
    finally:
        sidecars.before_step = lambda _: None
    return next(steps) > step


def retried[T](call: Callable[[], T]) -> T:
    """Repeat a call as a sidecar does."""

    def attempt() -> T | CsiError:
        try:
            return call()
        except CsiError as error:
            if error.code not in (StatusCode.ABORTED, StatusCode.UNAVAILABLE):
                raise
            return error

    return cast(T, wait_for(attempt, lambda result: not isinstance(result, CsiError)))
