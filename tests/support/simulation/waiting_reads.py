"""Reads that wait at an owner while it is paused or cut off, and are delivered after it has been replaced.

The simulator normally delivers a message only when no task can run. A real event loop also polls its sockets
between two steps of a task, so it can serve a request from state that another task is about to discard. The
backlog therefore delivers its requests in the loop iterations in which the node's lease or replica changes.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial

import trio

from blockstore import aio
from blockstore.daemon.node import StorageNode
from blockstore.ids import KiB
from tests.support.simulation.cluster import SimCluster, SimNode
from tests.support.simulation.workload import EXPECTED_ERRORS
from tests.support.simulator.world import SimMachine

KEY = "paused"
N_READS = 24
TIMEOUT_SECONDS = 10.0
BACKLOG_SECONDS = 0.4
"""The remaining requests are delivered this long after the node has resumed."""


class RequestBacklog(trio.abc.Instrument):
    """The requests of one client that a node has received but not yet processed."""

    def __init__(self, sim_node: SimNode, node: StorageNode, client: SimMachine) -> None:
        self._machine, self._control, self._client = sim_node.machine, node.control, client
        self._requests: deque[Callable[[], None]] = deque()
        self._state = self._read_state()
        self._failure: Exception | None = None

    def hold(self, sender: SimMachine, receiver: SimMachine, deliver: Callable[[], None]) -> bool:
        """Keep the request and return True if it is one of the client's to the node."""
        is_held = sender is self._client and receiver is self._machine
        if is_held:
            self._requests.append(deliver)
        return is_held

    async def drain(self) -> int:
        """Deliver all requests, and return how many there were."""
        n_requests = len(self._requests)
        self._deliver(2)
        trio.lowlevel.add_instrument(self)
        try:
            await trio.sleep(BACKLOG_SECONDS)
        finally:
            trio.lowlevel.remove_instrument(self)
        if self._failure is not None:
            raise self._failure
        for deliver in self._requests:
            self._machine.soon(deliver)
        return n_requests

    def after_io_wait(self, timeout: float) -> None:
        previous, self._state = self._state, self._read_state()
        if previous != self._state:
            try:
                self._deliver(3)
            except Exception as error:  # Trio would only log it.
                self._failure = error

    def _read_state(self) -> tuple[int, bool]:
        return self._control.revision, self._control.lease_valid(self._machine.clock.now())

    def _deliver(self, n_requests: int) -> None:
        for _ in range(min(n_requests, len(self._requests))):
            self._requests.popleft()()


class WaitingReads:
    def __init__(
        self,
        cluster: SimCluster,
        rng: random.Random,
        accuse: Callable[[str], None],
        before_fault: Callable[[], None],
    ) -> None:
        self.n_delivered = 0
        """The count of requests that a replaced owner has received."""
        self._cluster, self._rng = cluster, rng
        self._accuse, self._before_fault = accuse, before_fault
        self._n_values = 0

    async def run(self, written: aio.Bucket) -> None:
        """Suspend the bucket's owner, overwrite a key through its successor, and let the old owner resume."""
        client = self._cluster.new_client_machine()
        with suppress(*EXPECTED_ERRORS):
            await client.live(partial(self._overwrite_and_read, written, client))

    async def _overwrite_and_read(self, written: aio.Bucket, client: SimMachine) -> None:
        cluster, size = self._cluster, self._rng.choice((16, 20 * KiB))
        async with cluster.open_store(client) as store:
            await self._put(written, size)
            read = await store.bucket(written.name, timeout=TIMEOUT_SECONDS)
            await read.get(KEY, timeout=TIMEOUT_SECONDS)  # The client now knows the owner.
            owners = [
                (sim_node, sim_node.node)
                for sim_node in cluster.nodes
                if sim_node.node is not None
                and (record := sim_node.node.control.views.volume_by_name(written.name)) is not None
                and record.owner == sim_node.number
            ]
            if not owners:
                return
            sim_node, node = owners[0]
            backlog = RequestBacklog(sim_node, node, client)
            resume = self._suspend(sim_node)
            try:
                value = await self._put(written, size)
                cluster.world.holder = backlog.hold
                async with trio.open_nursery() as nursery:
                    for _ in range(N_READS):
                        nursery.start_soon(self._check_read, read, value)
                        await trio.sleep(0.001)  # Concurrent reads could share one request.
                    cluster.world.holder = None
                    resume()
                    self.n_delivered += await backlog.drain()
            finally:
                resume()

    def _suspend(self, sim_node: SimNode) -> Callable[[], None]:
        """Pause or isolate the node, and return the function that ends this."""
        world, machine = self._cluster.world, sim_node.machine
        is_paused, is_cut_off = self._rng.choice(((True, False), (False, True), (True, True)))
        self._before_fault()
        world.log(f"FAULT reads will wait; paused: {is_paused}, cut off: {is_cut_off}", machine.name)
        if is_paused:
            machine.freeze()
        for other in world.machines.values():
            if is_cut_off and other is not machine:
                world.cut(other, machine)
                world.cut(machine, other)

        def resume() -> None:
            world.reconnect_all()
            machine.thaw()

        return resume

    async def _put(self, bucket: aio.Bucket, size: int) -> bytes:
        self._n_values += 1
        value = b"%d " % self._n_values
        await bucket.put(KEY, value.ljust(size, b"."), timeout=TIMEOUT_SECONDS)
        return value

    async def _check_read(self, bucket: aio.Bucket, expected: bytes) -> None:
        with suppress(*EXPECTED_ERRORS):
            value = await bucket.get(KEY, timeout=TIMEOUT_SECONDS)
            if not value.startswith(expected):
                self._accuse(f"{bucket.name}: stale read of {value[:8]!r} after the put of {expected!r}")
