"""Fragment repair with real fragment servers on simulated disks."""

from __future__ import annotations

import random
from collections.abc import AsyncGenerator, Sequence
from contextlib import asynccontextmanager
from functools import partial

import pytest
import trio
import trio.testing
from msgspec.structs import replace

from blockstore.codec.files.fragment_file import DATA_START
from blockstore.codec.messages import (
    CompareFragments,
    Extent,
    FragmentComparison,
    FragmentSpec,
    Ok,
    Placement,
    RepairFragment,
)
from blockstore.errors import BlockStoreError, Busy, ConnectionLost, PermissionDenied, QuorumLost, StaleEpoch
from blockstore.ids import ChunkId, DiskId, KiB, MiB
from blockstore.node import repair as node_repair
from blockstore.node.disk.fragment_store import FragmentStore
from blockstore.node.repair import FragmentRepairer
from blockstore.node.server import FragmentServer
from blockstore.node.throttle import BackgroundThrottle
from blockstore.runtime.interfaces import Address, IncomingCall, RpcResponse
from blockstore.runtime.net.memory_rpc import MemoryNetwork
from blockstore.runtime.trio_caller import TrioCaller
from tests.support.waiting import async_wait_until
from tests.unit.chunk.test_with_nodes import CLIENT, NODE, FragmentCluster, TrioClock

VALUE = random.Random(5).randbytes(900 * KiB)


class RepairCluster(FragmentCluster):
    """Nodes that repair as well."""

    def _serve(self, number: int, server: FragmentServer) -> None:
        self.stores: dict[int, FragmentStore] = getattr(self, "stores", {})
        self.repairers: dict[int, FragmentRepairer] = getattr(self, "repairers", {})
        self.stores[number] = server.disks[DiskId(number)]
        caller = TrioCaller(self.network.as_peer(NODE, f"node-{number}"), self.clock)
        repairer = self.repairers[number] = FragmentRepairer(
            server.disks, caller, lambda disk: self.nodes.address_of_disk(disk), BackgroundThrottle()
        )

        def handler(call: IncomingCall) -> None:
            if number in self.cut_off:
                call.fail(ConnectionLost(f"node {number} is gone"))
            else:
                assert server.handle(call) or repairer.handle(call)

        self.network.attach(Address("node", number), handler, CLIENT)

    async def write_sealed(self) -> tuple[tuple[Extent, ...], ChunkId, int]:
        """Write the value to one chunk and seal it."""
        extents = await self.writer.write(VALUE, trio.current_time() + 60)
        (chunk,) = {extent.chunk for extent in extents}
        length = max(extent.offset + extent.unit for extent in extents)
        for disk in self.placements[chunk].disks:
            await self._seal(self.stores[disk], chunk, length)
        return extents, chunk, length

    async def _seal(self, store: FragmentStore, chunk: ChunkId, length: int) -> None:
        done = trio.Event()
        store.seal(chunk, 1, length, lambda _: done.set())
        await done.wait()

    def request(
        self, chunk: ChunkId, length: int, shard: int, to: int, sources: Sequence[int] | None = None
    ) -> RepairFragment:
        disks = self.placements[chunk].disks if sources is None else tuple(map(DiskId, sources))
        spec = FragmentSpec(shard, self.k, self.m, 4 * MiB)
        return RepairFragment(DiskId(to), chunk, 1, spec, length, disks, False)

    async def repair(self, message: RepairFragment) -> object:
        """The answer, or the error."""
        connection = self.as_node().channel(Address("node", message.disk))
        try:
            response: RpcResponse = await connection.call(message, (), trio.current_time() + 60)
        except BlockStoreError as error:
            return error
        placement = self.placements[message.chunk]
        disks = list(placement.disks)
        disks[message.create.shard_index] = message.disk
        self.placements[message.chunk] = Placement(placement.k, placement.m, tuple(disks))
        return response.message


@asynccontextmanager
async def repair_cluster(n_nodes: int, k: int, m: int) -> AsyncGenerator[RepairCluster]:
    async with MemoryNetwork(TrioClock()) as network, trio.open_nursery() as nursery:
        cluster = RepairCluster(network, n_nodes, k, m)
        for disk in cluster.disks.values():
            nursery.start_soon(disk.serve)
        for repairer in cluster.repairers.values():
            nursery.start_soon(repairer.run)
        yield cluster
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(("k", "m"), [(1, 2), (4, 2)])
async def test_lost_fragments_are_rebuilt(k: int, m: int, autojump_clock: trio.testing.MockClock) -> None:
    async with repair_cluster(8, k, m) as cluster:
        extents, chunk, length = await cluster.write_sealed()
        lost = cluster.placements[chunk].disks[:m]
        cluster.cut_off = set(lost)
        spare = [number for number in cluster.disks if DiskId(number) not in cluster.placements[chunk].disks]
        for shard, to in zip(range(m), spare, strict=False):
            assert isinstance(await cluster.repair(cluster.request(chunk, length, shard, to)), Ok)
            assert cluster.repairers[to].read_bytes == k * length, "each byte is read once"
        cluster.cut_off |= set(cluster.placements[chunk].disks[m : 2 * m])
        assert await cluster.read(extents, len(VALUE)) == VALUE


async def test_moved_fragment_is_copied_not_decoded(autojump_clock: trio.testing.MockClock) -> None:
    async with repair_cluster(8, 4, 2) as cluster:
        _, chunk, length = await cluster.write_sealed()
        assert isinstance(await cluster.repair(cluster.request(chunk, length, 3, 7)), Ok)
        assert cluster.repairers[7].read_bytes == length


@pytest.mark.parametrize(("k", "m"), [(1, 2), (4, 2)])
async def test_repair_combines_intact_parts_of_damaged_sources(
    k: int, m: int, autojump_clock: trio.testing.MockClock
) -> None:
    async with repair_cluster(8, k, m) as cluster:
        extents, chunk, length = await cluster.write_sealed()
        disks = cluster.placements[chunk].disks
        for index, disk in enumerate(disks):
            for name in cluster.disks[disk].names("fragments"):
                cluster.disks[disk].flip(f"fragments/{name}", DATA_START + index * 32 * KiB + 17)
        sources = (0, *disks[1:])
        assert isinstance(await cluster.repair(cluster.request(chunk, length, 0, 8, sources)), Ok)
        assert cluster.stores[8].stats().n_damaged == 0
        cluster.cut_off = set(disks[:m])
        assert await cluster.read(extents, len(VALUE)) == VALUE


@pytest.mark.parametrize(("k", "m"), [(1, 3), (4, 3)])
async def test_repair_uses_damaged_sources_if_one_is_offline(
    k: int, m: int, autojump_clock: trio.testing.MockClock
) -> None:
    async with repair_cluster(8, k, m) as cluster:
        extents, chunk, length = await cluster.write_sealed()
        disks = cluster.placements[chunk].disks
        for index, disk in enumerate(disks[1:3]):
            for name in cluster.disks[disk].names("fragments"):
                cluster.disks[disk].flip(f"fragments/{name}", DATA_START + index * 32 * KiB + 17)
        cluster.cut_off = {int(disks[-1])}  # the last to be asked
        assert isinstance(await cluster.repair(cluster.request(chunk, length, 0, 8, (0, *disks[1:]))), Ok)
        cluster.cut_off = set(disks) - set(disks[3 : 2 + k])  # The read now needs the rebuilt fragment.
        assert await cluster.read(extents, len(VALUE)) == VALUE


async def test_repair_resumes_when_sources_return(
    autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(node_repair, "READ_BYTES", 16 * KiB)
    async with repair_cluster(8, 4, 2) as cluster:
        _, chunk, length = await cluster.write_sealed()
        disks = cluster.placements[chunk].disks
        message = cluster.request(chunk, length, 0, 7, (0, *disks[1:]))

        async def cut_off_soon() -> None:
            await async_wait_until(lambda: cluster.repairers[7].written_bytes, poll_seconds=0.0001)
            cluster.cut_off = {int(disk) for disk in disks[1:3]}

        async with trio.open_nursery() as nursery:
            nursery.start_soon(cut_off_soon)
            assert isinstance(await cluster.repair(message), QuorumLost | ConnectionLost)
        assert cluster.stores[7].inventory.states((chunk,)) == ()
        done = cluster.repairers[7].written_bytes
        assert 0 < done < length
        cluster.cut_off = set()
        assert isinstance(await cluster.repair(message), Ok)
        assert cluster.repairers[7].written_bytes == length


async def test_new_owner_resumes_the_repair_of_a_fenced_one(autojump_clock, monkeypatch):
    monkeypatch.setattr(node_repair, "READ_BYTES", 16 * KiB)
    async with repair_cluster(8, 4, 2) as cluster, trio.open_nursery() as nursery:
        _, chunk, length = await cluster.write_sealed()
        message = cluster.request(chunk, length, 0, 7)

        async def fence_soon():
            await async_wait_until(lambda: cluster.repairers[7].written_bytes, poll_seconds=0.0001)
            cluster.stores[7].fence(chunk.volume, 2, (), lambda _: None)

        nursery.start_soon(fence_soon)
        assert isinstance(await cluster.repair(message), StaleEpoch)
        assert cluster.stores[7].inventory.states((chunk,)) == ()
        assert isinstance(await cluster.repair(replace(message, epoch=2)), Ok)
        assert cluster.repairers[7].written_bytes == length


async def test_concurrent_repairs_are_merged_or_refused(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with repair_cluster(8, 4, 2) as cluster:
        _, chunk, length = await cluster.write_sealed()
        responses: list[tuple[int, type[object]]] = []

        async def ask(shard: int) -> None:
            response = await cluster.repair(cluster.request(chunk, length, shard, 8))
            responses.append((shard, type(response)))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask, 0)
            await trio.sleep(0.000_5)  # The repair is in progress.
            nursery.start_soon(ask, 0)
            nursery.start_soon(ask, 1)
        assert responses == [(1, Busy), (0, Ok), (0, Ok)]
        assert cluster.repairers[8].written_bytes == length


async def test_client_may_not_request_repair(autojump_clock: trio.testing.MockClock) -> None:
    async with repair_cluster(4, 1, 2) as cluster:
        _, chunk, length = await cluster.write_sealed()
        connection = cluster.network.as_peer(CLIENT, "client").channel(Address("node", 4))
        with pytest.raises(PermissionDenied):
            await connection.call(cluster.request(chunk, length, 0, 4), (), trio.current_time() + 9)


@pytest.mark.parametrize(("k", "m"), [(1, 2), (4, 2)])
async def test_inconsistent_fragment_is_detected_and_rebuilt(
    k: int, m: int, autojump_clock: trio.testing.MockClock
) -> None:
    async with repair_cluster(8, k, m) as cluster:
        _, chunk, length = await cluster.write_sealed()
        disks = cluster.placements[chunk].disks
        compare = CompareFragments(chunk, k, m, length, disks)
        connection = cluster.as_node().channel(Address("node", 8))

        async def differing() -> tuple[int, ...]:
            response = await connection.call(compare, (), trio.current_time() + 60)
            assert isinstance(response.message, FragmentComparison)
            return response.message.differing

        assert await differing() == ()
        assert cluster.repairers[8].read_bytes == 0, "that is no repair"
        store, spec = cluster.stores[disks[1]], FragmentSpec(1, k, m, 4 * MiB)
        fragment = await node_repair._await_callback(
            partial(store.begin_rebuild, chunk, 1, spec, length, force=True)
        )
        assert fragment is not None
        await node_repair._await_callback(partial(store.rebuilds.append, fragment, memoryview(bytes(length))))
        await node_repair._await_callback(partial(store.end_rebuild, fragment, 1, length))
        assert await differing() == (1,)
        message = cluster.request(
            chunk, length, 1, disks[1], [0 if disk == disks[1] else disk for disk in disks]
        )
        assert isinstance(await cluster.repair(message), Ok)
        assert await differing() == (1,), "its own checksums are valid"
        assert isinstance(await cluster.repair(replace(message, discard_existing=True)), Ok)
        assert await differing() == ()
