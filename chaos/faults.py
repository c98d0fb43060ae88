"""Injection of each kind of fault into a running cluster.

A fault is injected, held for `fault.hold` seconds and healed. Afterwards the daemon is running again and its
links and disk work. Any data that it lost still exists on other nodes.
"""

from __future__ import annotations

import random
import shutil
from collections.abc import AsyncGenerator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from pathlib import Path

import trio

from blockstore.daemon.local_cluster import LocalNode
from blockstore.errors import Unavailable
from chaos.bit_rot import Flip, rot_file, rot_fragments
from chaos.cluster import ChaosCluster, host_of
from chaos.file_damage import DAMAGES, copy_fragments, damage_fragment, read_fragments, read_open_journals
from chaos.network import CLIENT, NamespaceNetwork
from chaos.partial_faults import partial_fault
from chaos.schedule import WITH_WAITING_READS, Fault
from chaos.waiting_reads import WaitingReads

FLAP_SECONDS = (0.1, 0.7)
SLOW_RATES = ("500kbit", "2mbit", "10mbit")
FLIPS = 12
LOG_TAIL_LINES = 2
"""The number of log lines to quote: an error and its suggested next step."""
UNMOUNT_SECONDS_MAX = 5.0
COPY_AGE_SECONDS = 1.0
FIRST_WAVE_SECONDS_MAX = 5.0
DAMAGED_FIRST = 0.75
"""The fraction of boots in which the damaged node starts before the other members of a journal chunk."""


class FaultInjector:
    """Injects faults and reports unexpected behavior to the callback `violate`."""

    def __init__(
        self, site: ChaosCluster, seed: int, violate: Callable[[str], None], waiting_reads: WaitingReads
    ) -> None:
        self._site, self._violate, self._waiting_reads = site, violate, waiting_reads
        self._rng = random.Random(f"{seed} faults")
        self.n_flips = 0
        self.n_damaged_files = 0
        self.n_kills = 0
        """The number of processes killed with SIGKILL."""

    async def inject(self, fault: Fault, node: LocalNode) -> None:
        match fault.kind:
            case "kill":
                await self._kill(node)
                await trio.sleep(fault.hold)
                await self._start(node)
            case "restart":
                self._check_runs(node)
                await trio.to_thread.run_sync(node.stop)
                await trio.sleep(fault.hold)
                await self._start(node)
            case "freeze":
                async with _frozen(node, fault.hold):
                    pass
            case "cut":
                await self._cut(_both_ways(self._lab, node, fault.detail), fault.hold)
            case "oneway":
                await self._cut(_one_way(self._lab, node, fault.detail), fault.hold)
            case "flap":
                await self._flap(node, fault)
            case "slow":
                await self._slow(node, fault)
            case "full":
                await self._fill(node, fault)
            case "power":
                await self._cut_power([node], fault.hold)
            case "blackout":
                await self._cut_power(self._site.nodes, fault.hold)
            case "rot":
                self._rot(node)
                await trio.sleep(fault.hold)
            case "rotlog":
                await self._rot_log(node)
            case "wipe":
                await self._kill(node)
                for disk in node.directory.glob("disk-*"):
                    await trio.to_thread.run_sync(shutil.rmtree, disk)
                await trio.sleep(fault.hold)
                await self._start(node)
            case "damage":
                await self._damage(node, fault)
            case "hang" | "mtu" | "port" | "unmount":
                async with partial_fault(self._site, fault.kind, node.node):
                    await trio.sleep(fault.hold)
            case "pause":
                await self._read_across(node, _frozen(node, fault.hold))
            case "isolate":  # from all nodes, and half of the time also from the client
                links = _both_ways(self._lab, node, fault.detail % 2)
                await self._read_across(node, self._partitioned(links, fault.hold))

    async def fetch_candidates(self, fault: Fault) -> list[LocalNode]:
        """Return the nodes on which a fault has its intended effect."""
        nodes = self._site.nodes
        if fault.kind == "damage":
            return [node for node in nodes if read_open_journals(_disk_of(node), self._site.master_keys)]
        if fault.kind in WITH_WAITING_READS:
            owners = await self._waiting_reads.fetch_owners()
            return [node for node in nodes if node.node in owners]
        return nodes

    async def restart_exited(self) -> None:
        """Report a violation for each daemon that exited by itself, and restart it."""
        for node in self._site.nodes:
            self._check_runs(node)
            if not node.running:
                await self._start(node)

    async def kill_all(self) -> None:
        """Kill and restart all nodes, so that they lose everything held in memory."""
        for node in self._site.nodes:
            await self._kill(node)
        await self._start(*self._site.nodes)

    @property
    def _lab(self) -> NamespaceNetwork:
        assert self._site.lab is not None, "network faults require simulated hosts"
        return self._site.lab

    async def _kill(self, node: LocalNode) -> None:
        self._check_runs(node)
        await trio.to_thread.run_sync(node.kill)
        self.n_kills += 1

    def _check_runs(self, node: LocalNode) -> None:
        """Report a violation if the daemon has exited by itself."""
        if not node.running:
            self._violate(f"node {node.node} exited unexpectedly: {_last_log_lines(node)}")

    async def _start(self, *nodes: LocalNode) -> None:
        for node in nodes:
            node.spawn()
        for node in nodes:
            try:
                await trio.to_thread.run_sync(node.wait_ready)
            except Unavailable as error:
                self._violate(f"a daemon did not start: {error}")

    async def _cut(self, links: list[tuple[int, int]], seconds: float) -> None:
        async with self._partitioned(links, seconds):
            pass

    @asynccontextmanager
    async def _partitioned(self, links: list[tuple[int, int]], seconds: float) -> AsyncGenerator[None]:
        """Cut the links, enter the context after `seconds`, and heal them on exit."""
        await trio.to_thread.run_sync(self._lab.cut, links)
        await trio.sleep(seconds)
        yield
        await trio.to_thread.run_sync(self._lab.heal, links)

    async def _read_across(self, node: LocalNode, fault: AbstractAsyncContextManager[None]) -> None:
        view = (await self._waiting_reads.fetch_owners()).get(node.node)
        if view is not None:
            await self._waiting_reads.read_across(node, view, fault)
        else:  # The other fault of this step has taken the only owner.
            async with fault:
                pass

    async def _flap(self, node: LocalNode, fault: Fault) -> None:
        links = _both_ways(self._lab, node, fault.detail)
        until = trio.current_time() + fault.hold
        while trio.current_time() < until:
            await self._cut(links, self._rng.uniform(*FLAP_SECONDS))
            await trio.sleep(self._rng.uniform(*FLAP_SECONDS))

    async def _slow(self, node: LocalNode, fault: Fault) -> None:
        host = host_of(node.node)
        lab, rate = self._lab, SLOW_RATES[fault.detail % len(SLOW_RATES)]
        await trio.to_thread.run_sync(lab.slow, host, lab.peers(host), rate)
        await trio.sleep(fault.hold)
        await trio.to_thread.run_sync(lab.fast, host)

    async def _fill(self, node: LocalNode, fault: Fault) -> None:
        disk = self._site.disks[node.node]
        await trio.to_thread.run_sync(disk.fill)
        if fault.detail % 2:
            await self._kill(node)
            await self._start(node)
        await trio.sleep(fault.hold)
        await trio.to_thread.run_sync(disk.fill)  # take the space freed in the meantime
        await trio.sleep(fault.hold / 2)
        disk.empty()

    async def _cut_power(self, nodes: list[LocalNode], seconds: float) -> None:
        await self._power_off(nodes)
        await trio.sleep(seconds)
        await self._start(*nodes)

    async def _power_off(self, nodes: list[LocalNode]) -> None:
        """Kill the nodes, and remount their disks without the unsynced data."""
        for node in nodes:
            self._check_runs(node)
            self._site.disks[node.node].cut_power()
        for node in nodes:
            await trio.to_thread.run_sync(node.kill)  # disk errors may have terminated it already
            self.n_kills += 1
        for node in nodes:
            disk = self._site.disks[node.node]
            with trio.fail_after(UNMOUNT_SECONDS_MAX):
                while True:
                    try:
                        await trio.to_thread.run_sync(disk.unmount)
                        break
                    except OSError:  # threads of the killed process are still closing files
                        await trio.sleep(0.05)
            await trio.to_thread.run_sync(disk.mount)

    async def _damage(self, node: LocalNode, fault: Fault) -> None:
        """Crash all nodes, damage the open fragments on one disk, and start the nodes in two waves."""
        nodes, disk, rng, keys = self._site.nodes, _disk_of(node), self._rng, self._site.master_keys
        damage, copies = DAMAGES[fault.detail % len(DAMAGES)], self._site.cluster.directory / "older-copies"
        if damage == "older":
            fragments = [fragment for fragment in read_fragments(disk, keys) if fragment.is_open]
            await trio.to_thread.run_sync(copy_fragments, fragments, copies)
            await trio.sleep(COPY_AGE_SECONDS)
        if self._site.disks and rng.random() < 0.5:
            await self._power_off(nodes)
        else:
            for other in nodes:
                other.freeze()  # No node may outlive another long enough to take over its volumes.
            for other in nodes:
                await self._kill(other)
        first_wave = self._choose_first_wave(node)
        for fragment in read_fragments(disk, keys):
            if fragment.is_open and (fragment.is_journal or rng.random() < 0.5):
                await trio.to_thread.run_sync(damage_fragment, fragment, damage, rng, copies)
                self.n_damaged_files += 1
        for other in first_wave:
            other.spawn()
        deadline = trio.current_time() + FIRST_WAVE_SECONDS_MAX
        for other in first_wave:
            with suppress(Unavailable):  # `_start` reports a node that does not start in the end.
                await trio.to_thread.run_sync(other.wait_ready, max(0.0, deadline - trio.current_time()))
        await trio.sleep(fault.hold)
        for other in first_wave:
            self._check_runs(other)
        await self._start(*nodes)

    def _choose_first_wave(self, damaged: LocalNode) -> list[LocalNode]:
        """Return all nodes except the intact members of a damaged journal chunk, or else random nodes."""
        nodes, rng, keys = self._site.nodes, self._rng, self._site.master_keys
        chunks = {
            node.node: {fragment.header.chunk for fragment in read_open_journals(_disk_of(node), keys)}
            for node in nodes
        }
        if chunks[damaged.node] and rng.random() < DAMAGED_FIRST:
            chunk = rng.choice(sorted(chunks[damaged.node]))
            return [node for node in nodes if node is damaged or chunk not in chunks[node.node]]
        return rng.sample(nodes, rng.randint(1, len(nodes)))

    def _rot(self, node: LocalNode) -> None:
        flips: list[Flip] = []
        for disk in sorted(node.directory.glob("disk-*")):
            flips += rot_fragments(disk, self._rng, FLIPS)
        self.n_flips += len(flips)

    async def _rot_log(self, node: LocalNode) -> None:
        """Flip a bit in the node's control plane files. The node must recover from its peers."""
        await self._kill(node)
        flips = rot_file(node.directory / "control", self._rng)
        self.n_flips += len(flips)
        node.spawn()
        try:
            await trio.to_thread.run_sync(node.wait_ready)
        except Unavailable as error:
            locations = ", ".join(f"{flip.path.name} at {flip.offset}" for flip in flips)
            self._violate(
                f"node {node.node} did not start after a bit flip in its control plane log ({locations}): "
                f"{error}"
            )
            for flip in flips:
                flip.undo()
            await self._start(node)


@asynccontextmanager
async def _frozen(node: LocalNode, seconds: float) -> AsyncGenerator[None]:
    """Stop the daemon, enter the context after `seconds`, and continue the daemon on exit."""
    node.freeze()
    await trio.sleep(seconds)
    yield
    node.thaw()


def _disk_of(node: LocalNode) -> Path:
    [disk] = node.directory.glob("disk-*")
    return disk


def _last_log_lines(node: LocalNode) -> str:
    """Return the last log lines of a daemon that exited."""
    return " ".join(node.log_tail().splitlines()[-LOG_TAIL_LINES:])


def _both_ways(lab: NamespaceNetwork, node: LocalNode, detail: int) -> list[tuple[int, int]]:
    host = host_of(node.node)
    links = [(host, peer) for peer in _select_peers(lab, host, detail)]
    return links + [(peer, host) for host, peer in links]


def _one_way(lab: NamespaceNetwork, node: LocalNode, detail: int) -> list[tuple[int, int]]:
    """Return either the outgoing or the incoming links of the node, depending on `detail`."""
    host = host_of(node.node)
    links = [(host, peer) for peer in _select_peers(lab, host, detail // 2)]
    return links if detail % 2 else [(peer, host) for host, peer in links]


def _select_peers(lab: NamespaceNetwork, host: int, detail: int) -> list[int]:
    """Select all peers, all peers except the client, or a single node, depending on `detail`."""
    peers = lab.peers(host)
    nodes = [peer for peer in peers if peer != CLIENT]
    return [peers, nodes, [nodes[detail // 3 % len(nodes)]]][detail % 3]
