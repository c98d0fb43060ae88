"""A complete in-process node with one or more disks, a client, and access to its internals."""

from __future__ import annotations

import random
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import trio

from blockstore.api.store import Store
from blockstore.api.store_methods.base import StoreResources
from blockstore.client.cluster import ClusterSession
from blockstore.codec.files.run_file import decode_root
from blockstore.codec.messages import Put, VolumeCall, VolumeOp, WriteResponse
from blockstore.daemon.embedded_backend import EmbeddedBackend
from blockstore.daemon.node import StorageNode, open_node
from blockstore.daemon.setup import setup
from blockstore.daemon.setup.node_directory import NodeDirectory
from blockstore.errors import NotOwner
from blockstore.ids import ChunkId, RequestId, SessionId, VolumeId
from blockstore.runtime.interfaces import RpcResponse
from tests.support.waiting import LIMIT_SECONDS

VOLUME = VolumeId(1)


@dataclass
class NodeHarness:
    node: StorageNode
    backend: EmbeddedBackend
    store: Store

    async def call(self, op: Put, request: RequestId, value: bytes) -> WriteResponse:
        """Send a put as a client session would, retrying until the volume has an owner."""
        program, address = self.backend.program, self.backend.address
        deadline = program.now() + LIMIT_SECONDS
        record = self.node.control.views.volume(VOLUME)
        assert record is not None
        message = VolumeCall(VOLUME, record.epoch, request, request.number, op)
        while True:
            try:
                response = await program.call(address, message, (value,), deadline)
            except NotOwner:
                await program.sleep(0.01)
                continue
            assert isinstance(response.message, WriteResponse)
            return response.message

    async def ask(self, op: VolumeOp) -> RpcResponse:
        """Send an operation as a client session would, without retrying."""
        program, address = self.backend.program, self.backend.address
        record = self.node.control.views.volume(VOLUME)
        assert record is not None
        message = VolumeCall(VOLUME, record.epoch, RequestId(SessionId(78), 1), 1, op)
        return await program.call(address, message, (), program.now() + LIMIT_SECONDS)

    def n_fragments(self) -> int:
        return sum(disk.stats().n_fragments for disk in self.node.disks.values())

    def chunks(self) -> frozenset[ChunkId]:
        return frozenset(
            chunk for disk in self.node.disks.values() for chunk in disk.inventory.chunks_of(VOLUME)
        )

    def checkpointed(self) -> int:
        """Return the sequence number that the last checkpoint covers, or 0 if there is none."""
        record = self.node.control.views.volume(VOLUME)
        return 0 if record is None or record.root is None else decode_root(record.root).sequence


@asynccontextmanager
async def running(directory: Path, n_disks: int = 1) -> AsyncGenerator[NodeHarness]:
    first = NodeDirectory(directory)
    if not first.exists():
        extra_disks = [directory.with_name(f"{directory.name}-{number}") for number in range(1, n_disks)]
        await trio.to_thread.run_sync(setup.init_embedded, [directory, *extra_disks])
    facts = first.read()
    doors = EmbeddedBackend(first, facts)
    async with open_node(facts, doors) as node, client(doors) as store:
        yield NodeHarness(node, doors, store)


def client(doors: EmbeddedBackend) -> Store:
    """Return a new client with its own sessions."""

    @asynccontextmanager
    async def opened() -> AsyncGenerator[StoreResources]:
        session = ClusterSession(doors.program, (doors.address,), random.Random())
        yield StoreResources(session, trio.to_thread.run_sync, None)

    return Store(opened())
