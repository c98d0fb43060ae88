"""Executes the fault plan of a full-cluster simulation: node, link, disk, clock and corruption faults."""

from __future__ import annotations

import operator
import random
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Literal

import trio

from blockstore.aio import Store
from blockstore.daemon.setup.node_directory import NodeFile
from blockstore.errors import DiskFailed
from blockstore.node.disk.slots_driver import file_name
from blockstore.runtime.interfaces import Message
from tests.support.simulation.administrator import SimOperator
from tests.support.simulation.cluster import SimCluster, SimNode
from tests.support.simulation.control_loss import empty_disk
from tests.support.simulation.machines import FAILURES_PER_SEED
from tests.support.simulation.monitor import ClusterMonitor
from tests.support.simulation.node_restore import MachineBackup, restore_machine
from tests.support.simulation.plan import (
    CLOCK_RATES,
    CLOCK_STOP_SECONDS,
    NODE_KINDS,
    ROT_KINDS,
    TRIGGER_SECONDS_MAX,
    TRIGGERS,
    FaultPlan,
    Kind,
    PlannedFault,
)
from tests.support.simulator.bus import BusFaults
from tests.support.simulator.disk import USUAL_LATENCY_SECONDS, SimDisk
from tests.support.simulator.disk_content import SECTOR_BYTES
from tests.support.simulator.net import LinkFaults
from tests.support.simulator.world import SimMachine

ROTTEN_FOLDERS = ("fragments", "raft")
STEPS_MAX = 60
"""Most disk steps before a scheduled power failure; at most a second on a busy node."""
CLOCK_STOP_PAUSE_SECONDS = 1.0
OFFLINE_SECONDS_MAX = 10.0


class ClusterFaultInjector:
    """The fault injector of one seed."""

    def __init__(
        self,
        cluster: SimCluster,
        plan: FaultPlan,
        watch: ClusterMonitor,
        store: Store,
        policies: Mapping[str, str],
        rng: random.Random,
    ) -> None:
        """Create the injector. `policies` maps buckets to their policies; the plan allows for no others."""
        self.n_begun = 0
        self.n_wiped = self.n_given_up = 0
        """Counts of nodes whose disks were wiped, and of nodes offline until declared lost."""
        self.n_restored = self.n_machine_failures = 0
        self.counts: dict[str, int] = {}
        self._cluster, self._plan, self._watch, self._rng = cluster, plan, watch, rng
        self._world = cluster.world
        self._baseline_faults = (cluster.world.rpc.faults, cluster.world.bus.faults)
        self._full: dict[SimDisk, tuple[int, int]] = {}  # Active fill faults and real capacity.
        self._one_at_a_time = trio.CapacityLimiter(len(cluster.nodes) if plan.is_storm else 1)
        self._waiting: list[tuple[SimNode, type, int, trio.Event]] = []
        self._stopping: dict[SimNode, None] = {}  # Nodes whose clocks stop intermittently.
        self._faulted_nodes: dict[SimNode, None] = {}  # Nodes that are offline or restarting.
        self.active: list[Kind] = []
        """The faults that last or wait for their trigger."""
        self.administrator = SimOperator(
            cluster, plan, watch, store, policies, self._faulted_nodes, lambda: len(self.active) > 1
        )
        if plan.victim:
            victim = cluster.node(plan.victim)
            watch.rotten_disks.update(location.disk for location in victim.node_file.disks)

    async def run(self, prepare: Callable[[], Awaitable[None]] | None = None) -> None:
        """Inject all planned faults and wait until they have ended. `prepare` runs before each."""
        self._world.spy = self._on_message
        try:
            async with trio.open_nursery() as nursery:
                for number, fault in enumerate(self._plan.faults):
                    if 2 * number == len(self._plan.faults):
                        nursery.start_soon(self.administrator.protect)
                    await trio.sleep(fault.pause)
                    if fault.kind in NODE_KINDS:
                        # Acquire here to preserve the pause between two faults.
                        await self._one_at_a_time.acquire_on_behalf_of(fault)
                    if prepare is not None:
                        await prepare()
                    nursery.start_soon(self._inject, fault)
        finally:
            self._world.spy = None
            for sim_node in self._cluster.nodes:
                for disk in sim_node.machine.disks.values():
                    disk.heal()

    async def _inject(self, fault: PlannedFault) -> None:
        self.active.append(fault.kind)
        try:
            sim_node = self._choose(fault)
            if fault.moment >= 0:
                await self._wait_for(sim_node, TRIGGERS[fault.moment], fault.nth)
            self.n_begun += 1
            self.counts[fault.kind] = self.counts.get(fault.kind, 0) + 1
            await self._fault_handlers()[fault.kind](sim_node, fault)
        finally:
            self.active.remove(fault.kind)
            if fault.kind in NODE_KINDS:
                self._one_at_a_time.release_on_behalf_of(fault)

    def _choose(self, fault: PlannedFault) -> SimNode:
        nodes = self._cluster.nodes
        if fault.kind in ROT_KINDS:
            return self._cluster.node(self._plan.victim)
        target: list[SimNode] = []
        if fault.aim == "leader":
            target = [one for one in nodes if one.node is not None and one.node.control.is_leader]
        elif fault.aim == "owner":
            target = [one for one in nodes if one.node is not None and one.node.host.owned()]
        target = target or nodes
        return target[fault.index % len(target)]

    # --- Message triggers

    async def _wait_for(self, sim_node: SimNode, kind: type, nth: int) -> None:
        event = trio.Event()
        entry = (sim_node, kind, nth, event)
        self._waiting.append(entry)
        with trio.move_on_after(TRIGGER_SECONDS_MAX):
            await event.wait()
        self._waiting = [waiting for waiting in self._waiting if waiting[3] is not event]

    def _on_message(self, sender: SimMachine, receiver: SimMachine, message: Message) -> None:
        if not self._waiting:
            return
        for index, (one, kind, nth, event) in enumerate(self._waiting):
            if one.machine in (sender, receiver) and isinstance(message, kind) and not event.is_set():
                if nth:
                    self._waiting[index] = (one, kind, nth - 1, event)
                else:
                    event.set()

    # --- Fault kinds

    def _fault_handlers(self) -> dict[Kind, Callable[[SimNode, PlannedFault], Awaitable[None]]]:
        return {
            "kill": self._stop,
            "power": self._stop,
            "power at a write": self._stop_at_a_write,
            "freeze": self._freeze,
            "isolate": self._isolate,
            "deaf": self._isolate,
            "mute": self._isolate,
            "flapping": self._flap,
            "pair": self._cut_pair,
            "slow link": self._slow_link,
            "lossy": self._drop_messages,
            "reset": self._reset,
            "stall": self._stall,
            "slow disk": self._slow_disk,
            "write error": self._fail_disk,
            "sync error": self._fail_disk,
            "read error": self._fail_read,
            "full": self._fill,
            "away": self._stay_offline,
            "wipe": self._wipe,
            "drift": self._drift,
            "clock stops": self._stop_clock,
            "wall clock": self._set_wall,
            "rot": self._rot,
            "misdirected": self._misplace,
            "lost write": self._misplace,
            "bad sector": self._make_unreadable,
            **self.administrator.fault_handlers(),
        }

    async def _pause(self) -> None:
        """Sleep for one polling interval."""
        await trio.sleep(0.2)

    def _log_fault(self, one: SimNode, text: str) -> None:
        self._watch.see_safety()
        self._world.log(f"FAULT {text}", one.machine.name)

    async def _stop(self, sim_node: SimNode, fault: PlannedFault) -> None:
        if sim_node in self._faulted_nodes:
            return
        self._faulted_nodes[sim_node] = None
        power = fault.kind == "power"
        self._log_fault(sim_node, "power fails" if power else "is killed")
        self._cluster.kill(sim_node, power=power)
        await trio.sleep(fault.hold)
        self._cluster.start(sim_node)
        del self._faulted_nodes[sim_node]

    async def _stay_offline(self, sim_node: SimNode, fault: PlannedFault) -> None:
        """Keep a node offline until it is declared lost or a time limit passes.

        It returns with stale data.
        """
        if sim_node in self._faulted_nodes:
            return
        self._faulted_nodes[sim_node] = None
        self._log_fault(sim_node, "is away for long")
        self._cluster.kill(sim_node, power=bool(fault.index % 2))
        until = trio.current_time() + OFFLINE_SECONDS_MAX
        while not self._is_given_up(sim_node) and trio.current_time() < until:
            await self._pause()
        if self._is_given_up(sim_node):
            self.n_given_up += 1
            await trio.sleep(fault.hold)
        self._cluster.start(sim_node)
        del self._faulted_nodes[sim_node]

    async def fail_machines(self, rng: random.Random) -> None:
        """Cut the power of whole machines, some until their disks are declared lost."""
        for _ in range(FAILURES_PER_SEED):
            await trio.sleep(rng.uniform(1.0, 8.0))
            name, is_long = rng.choice(self._cluster.nodes).machine_name, rng.random() < 0.5
            # The lock prevents destroying a disk whose other copies are about to go offline.
            async with self._one_at_a_time, self.administrator.destroy_lock:
                nodes = [one for one in self._cluster.nodes_on(name) if one not in self._faulted_nodes]
                for one in nodes:
                    self._faulted_nodes[one] = None
                    self._log_fault(one, f"loses power with machine {name}")
                    self._cluster.kill(one, power=True)
                self.n_machine_failures += len(nodes) > 1
                with trio.move_on_after(OFFLINE_SECONDS_MAX if is_long else 0):
                    while not all(map(self._is_given_up, nodes)):
                        await self._pause()
                await trio.sleep(rng.uniform(0.5, 4.0))
                for one in nodes:
                    self._cluster.start(one)
                    del self._faulted_nodes[one]

    def _is_given_up(self, sim_node: SimNode) -> bool:
        views = [node.control.views for node in self._cluster.running]
        return any(disk.state == "lost" for view in views for disk in view.disks_of(sim_node.node_file.node))

    async def _wipe(self, sim_node: SimNode, fault: PlannedFault) -> None:
        """Restart a node with empty data disks."""

        def empty() -> None:
            for location in sim_node.node_file.disks:
                empty_disk(sim_node.machine.disk(location.directory))

        self.n_wiped += await self._change_disks(
            sim_node, "is stopped, and gets new disks", empty, fault.hold
        )

    async def restore_node(self, one: SimNode, backup: MachineBackup, hold: float) -> None:
        """Restart a node with its disks restored from `backup`."""
        text = f"is put back from a copy of age {backup.generation}"

        def restore() -> None:
            restore_machine(one, backup)

        async with self._one_at_a_time:
            # A node whose disk was replaced since the backup would have to rejoin.
            is_of_now = partial(operator.eq, backup.node_file)
            self.n_restored += await self._change_disks(one, text, restore, hold, is_of_now)

    async def _change_disks(
        self,
        one: SimNode,
        text: str,
        act: Callable[[], None],
        hold: float,
        may: Callable[[NodeFile], bool] = lambda facts: True,
    ) -> bool:
        """Stop a node, run `act` and restart the node, if its data is redundant.

        Return True if this happened.
        """
        if one in self._faulted_nodes or self._plan.victim:
            return False
        self._faulted_nodes[one] = None
        async with self.administrator.destroy_lock:
            is_done = await self.may_lose_disk(one) and may(one.node_file)
            if is_done:
                self._log_fault(one, text)
                self._cluster.kill(one, power=True)
                act()
        if is_done:
            await trio.sleep(hold)
            self._cluster.start(one)
        del self._faulted_nodes[one]
        return is_done

    async def may_lose_disk(self, sim_node: SimNode) -> bool:
        """Decide from the actual disk contents, not from status, whether the node's data may be lost."""
        return (
            await self.administrator.wait_for_redundancy()
            and sim_node in self._cluster.nodes
            and self.administrator.may_lose_a_disk()
            and not self._watch.is_needed(sim_node)
        )

    async def _stop_at_a_write(self, sim_node: SimNode, fault: PlannedFault) -> None:
        """Cut the power between two disk steps, such as a write, sync or rename."""
        if sim_node in self._faulted_nodes:
            return
        self._faulted_nodes[sim_node] = None
        disk, n_steps = self._random_disk(sim_node), fault.index % STEPS_MAX
        is_off = trio.Event()

        def cut() -> None:
            self._log_fault(sim_node, f"power fails at a step of {disk.path}")
            self._cluster.kill(sim_node, power=True)
            is_off.set()

        self._log_fault(sim_node, f"power will fail {n_steps} steps of {disk.path} from now")
        disk.cut_after(n_steps, cut)
        with trio.move_on_after(TRIGGER_SECONDS_MAX):
            await is_off.wait()
        if sim_node.has_waiters:  # The disk did not reach that step in time.
            cut()
        await trio.sleep(fault.hold)
        self._cluster.start(sim_node)
        del self._faulted_nodes[sim_node]

    async def _freeze(self, sim_node: SimNode, fault: PlannedFault) -> None:
        if sim_node in self._faulted_nodes:
            return
        self._log_fault(sim_node, "is frozen")
        sim_node.machine.freeze()
        await trio.sleep(fault.hold)
        if sim_node.machine.is_frozen:
            self._log_fault(sim_node, "thaws")
            sim_node.machine.thaw()

    async def _isolate(self, sim_node: SimNode, fault: PlannedFault) -> None:
        self._log_fault(
            sim_node, {"isolate": "is cut off", "deaf": "hears nothing", "mute": "is not heard"}[fault.kind]
        )
        self._cut_off(sim_node, fault.kind)
        await trio.sleep(fault.hold)
        self._reconnect(sim_node)
        self._log_fault(sim_node, "is connected again")

    def _others(self, sim_node: SimNode) -> list[SimMachine]:
        return [machine for machine in self._world.machines.values() if machine is not sim_node.machine]

    def _cut_off(self, sim_node: SimNode, kind: str) -> None:
        for other in self._others(sim_node):
            if kind != "mute":
                self._world.cut(other, sim_node.machine)
            if kind != "deaf":
                self._world.cut(sim_node.machine, other)

    def _reconnect(self, sim_node: SimNode) -> None:
        for other in self._others(sim_node):
            self._world.reconnect(other, sim_node.machine)
            self._world.reconnect(sim_node.machine, other)

    async def _flap(self, sim_node: SimNode, fault: PlannedFault) -> None:
        self._log_fault(sim_node, "has a link that comes and goes")
        until = trio.current_time() + fault.hold
        while trio.current_time() < until:
            self._cut_off(sim_node, self._rng.choice(("isolate", "deaf", "mute")))
            await trio.sleep(self._rng.uniform(0.05, 0.4))
            self._reconnect(sim_node)
            await trio.sleep(self._rng.uniform(0.05, 0.3))
        self._log_fault(sim_node, "has a steady link again")

    async def _cut_pair(self, sim_node: SimNode, fault: PlannedFault) -> None:
        other = self._rng.choice(self._others(sim_node))
        self._log_fault(sim_node, f"has no link with {other.name}")
        self._world.cut(other, sim_node.machine)
        if fault.index % 2:
            self._world.cut(sim_node.machine, other)
        await trio.sleep(fault.hold)
        self._world.reconnect(other, sim_node.machine)
        self._world.reconnect(sim_node.machine, other)
        self._log_fault(sim_node, f"has its link with {other.name} again")

    async def _slow_link(self, sim_node: SimNode, fault: PlannedFault) -> None:
        delay = self._rng.choice((0.02, 0.1, 0.3, 0.7))
        self._log_fault(sim_node, f"is {delay * 1_000:.0f} ms away")
        lanes, bus = LinkFaults(delay / 2, delay), BusFaults(delay_min=delay / 2, delay_max=delay)
        for other in self._others(sim_node):
            self._world.set_link(sim_node.machine, other, lanes, bus)
            self._world.set_link(other, sim_node.machine, lanes, bus)
        await trio.sleep(fault.hold)
        for other in self._others(sim_node):
            self._world.set_link(sim_node.machine, other, None, None)
            self._world.set_link(other, sim_node.machine, None, None)
        self._log_fault(sim_node, "is near again")

    async def _drop_messages(self, sim_node: SimNode, fault: PlannedFault) -> None:
        world, share = self._world, self._rng.choice((0.01, 0.05, 0.2))
        world.log(f"FAULT {share:.0%} of all messages are lost, as many come twice, some late")
        world.rpc.faults = LinkFaults(0.0, 0.03, share / 4, share)
        world.bus.faults = BusFaults(share, share, 0.0, 0.1)
        await trio.sleep(fault.hold)
        world.rpc.faults, world.bus.faults = self._baseline_faults
        world.log("the network is sound again")

    async def _reset(self, sim_node: SimNode, fault: PlannedFault) -> None:
        until = trio.current_time() + fault.hold
        self._log_fault(sim_node, f"loses all its connections again and again for {fault.hold:.1f} s")
        while trio.current_time() < until:
            for other in self._others(sim_node):
                if self._rng.random() < 0.7:
                    self._world.break_connections(sim_node.machine, other)
                    self._watch.safety.n_resets += 1
            await trio.sleep(self._rng.uniform(0.02, 0.4))

    async def _stall(self, sim_node: SimNode, fault: PlannedFault) -> None:
        self._log_fault(sim_node, f"has disks that do nothing for {fault.hold:.1f} s")
        for disk in sim_node.machine.disks.values():
            disk.stall(fault.hold)
        await trio.sleep(fault.hold)

    async def _slow_disk(self, sim_node: SimNode, fault: PlannedFault) -> None:
        seconds = self._rng.choice((0.01, 0.05, 0.2))
        self._log_fault(sim_node, f"has disks that take {seconds * 1_000:.0f} ms for everything")
        for disk in sim_node.machine.disks.values():
            disk.latency_seconds = (seconds / 2, seconds)
        await trio.sleep(fault.hold)
        for disk in sim_node.machine.disks.values():
            disk.latency_seconds = USUAL_LATENCY_SECONDS
        self._log_fault(sim_node, "has quick disks again")

    def _random_disk(self, sim_node: SimNode) -> SimDisk:
        return self._rng.choice(list(sim_node.machine.disks.values()))

    async def _fail_disk(self, sim_node: SimNode, fault: PlannedFault) -> None:
        if sim_node in self._faulted_nodes:
            return
        self._faulted_nodes[sim_node] = None
        disk = self._random_disk(sim_node)
        operation: Literal["write", "sync"] = "write" if fault.kind == "write error" else "sync"
        self._log_fault(sim_node, f"the next {operation} on {disk.path} fails")
        disk.inject(operation, DiskFailed(disk.path, "Input/output error"), after=fault.nth)
        await trio.sleep(fault.hold)
        disk.heal()
        self._log_fault(sim_node, "is restarted after its disk failed")
        self._cluster.kill(sim_node, power=False)
        self._cluster.start(sim_node)
        del self._faulted_nodes[sim_node]

    async def _fail_read(self, sim_node: SimNode, fault: PlannedFault) -> None:
        disk = self._random_disk(sim_node)
        self._log_fault(sim_node, f"the next reads on {disk.path} fail")
        for _ in range(1 + fault.nth):
            disk.inject("read", DiskFailed(disk.path, "Input/output error"))
        await trio.sleep(fault.hold)
        disk.heal()

    async def _fill(self, sim_node: SimNode, fault: PlannedFault) -> None:
        self._log_fault(sim_node, "has full disks")
        disks = list(sim_node.machine.disks.values())
        for disk in disks:
            if disk not in self._full:
                self._full[disk] = (0, disk.capacity_bytes)
                disk.capacity_bytes -= disk.free_bytes()
            n_reasons, capacity = self._full[disk]
            self._full[disk] = (n_reasons + 1, capacity)
        await trio.sleep(fault.hold)
        for disk in disks:
            n_reasons, capacity = self._full.pop(disk)
            if n_reasons > 1:
                self._full[disk] = (n_reasons - 1, capacity)
            else:
                disk.capacity_bytes = capacity
        self._log_fault(sim_node, "has room on its disks, unless it is full for another reason")

    # --- clocks

    async def _drift(self, sim_node: SimNode, fault: PlannedFault) -> None:
        rate = self._rng.choice(CLOCK_RATES)
        self._log_fault(sim_node, f"has a clock that runs {rate} as fast as time")
        sim_node.machine.clock.rate = rate
        await trio.sleep(fault.hold)

    async def _stop_clock(self, sim_node: SimNode, fault: PlannedFault) -> None:
        if sim_node in self._stopping:
            return  # A second stop would exceed the allowed drift.
        self._stopping[sim_node] = None
        until = trio.current_time() + fault.hold
        self._log_fault(sim_node, f"has a clock that stands still for {CLOCK_STOP_SECONDS} s now and then")
        while trio.current_time() < until:
            sim_node.machine.clock.pause(CLOCK_STOP_SECONDS)
            await trio.sleep(CLOCK_STOP_PAUSE_SECONDS)
        del self._stopping[sim_node]

    async def _set_wall(self, sim_node: SimNode, fault: PlannedFault) -> None:
        seconds = self._rng.choice((-1e7, -3_600.0, 1.0, 86_400.0, 1e8))
        self._log_fault(sim_node, f"has its wall clock set by {seconds:+.0f} s")
        sim_node.machine.clock.set_wall(seconds)

    # --- Corruption, on the victim node only

    def _rotten_file(self, sim_node: SimNode) -> tuple[SimDisk, str] | None:
        """Choose a random file whose corruption a node must tolerate."""
        files = [
            (disk, f"{folder}/{name}")
            for disk in sim_node.machine.disks.values()
            for folder in ROTTEN_FOLDERS
            for name in disk.names(folder)
        ]
        return self._rng.choice(files) if files else None

    def _file_in_use(self, sim_node: SimNode) -> tuple[SimDisk, str] | None:
        """Choose an unsealed fragment, or any corruptible file if there is none."""
        stores = sim_node.node.disks.values() if sim_node.node is not None else ()
        slots = [
            fragment.slot for store in stores for fragment in store._fragments.values() if not fragment.sealed
        ]
        if not slots:
            return self._rotten_file(sim_node)
        return sim_node.machine.disk(sim_node.node_file.disks[0].directory), file_name(
            self._rng.choice(slots)
        )

    async def _rot(self, one: SimNode, fault: PlannedFault) -> None:
        target = self._rotten_file(one)
        if target is not None:
            disk, name = target
            offset = disk.random_offset(name, self._rng)
            self._log_fault(one, f"a bit flips at {offset} of {disk.path}/{name}")
            disk.flip(name, offset, 1 << self._rng.randrange(8))

    async def _make_unreadable(self, one: SimNode, fault: PlannedFault) -> None:
        target = self._rotten_file(one)
        if target is not None:
            disk, name = target
            offset = disk.random_offset(name, self._rng)
            self._log_fault(one, f"the sector at {offset} of {disk.path}/{name} cannot be read any more")
            disk.make_unreadable(name, offset)

    async def _misplace(self, one: SimNode, fault: PlannedFault) -> None:
        """Make an acknowledged write get lost or land elsewhere on the same disk."""
        target = self._file_in_use(one)
        if target is None:
            return
        disk, name = target
        to: tuple[str, int] | None = None
        if fault.kind == "misdirected":
            folder = name.partition("/")[0]
            other = f"{folder}/{self._rng.choice(disk.names(folder))}"
            to = other, disk.random_offset(other, self._rng) // SECTOR_BYTES * SECTOR_BYTES
        self._log_fault(
            one, f"a write to {disk.path}/{name} will go {f'to {to[0]} at {to[1]}' if to else 'nowhere'}"
        )
        disk.misplace(name, fault.nth, to)
