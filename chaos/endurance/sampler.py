"""Measurement of the resources, and the regulation that keeps the store at its usable share."""

from __future__ import annotations

import os
import re
from collections import Counter, deque
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

import trio

from blockstore import aio
from blockstore.codec.files.raft_file import decode_snapshot
from blockstore.config import CONTROL_REQUESTS_REMEMBERED
from blockstore.control.bootstrap import state_of
from blockstore.control.state.audit_trail import EVENTS_MAX
from blockstore.control.state.machine import ControlState
from blockstore.errors import QuorumLost, Unavailable
from blockstore.ids import KiB, MiB, NodeId
from blockstore.node.disk.slots_driver import FILES_OPEN_MAX, FOLDER
from blockstore.placement.reserves import usable_bytes
from chaos.endurance.profile import BULK_VOLUMES, FIRST_HOSTS, VOLUMES, find_overhead
from chaos.endurance.report import EnduranceReport
from chaos.endurance.site import ModestCluster, read_device_number
from chaos.endurance.users.base import UserProcess
from chaos.network import read_link_bytes

SAMPLE_SECONDS = 5.0
REQUEST_BYTES = 25
READ_COLUMN, WRITE_COLUMN = 2, 6
"""The counts of sectors in a block device's `stat` file."""


def count_descriptors(pid: int) -> tuple[int, int]:
    """Count the descriptors outside and inside a disk's cache of open files, which fills up after a start.

    The cache accounts for at most two descriptors of each of `FILES_OPEN_MAX` existing fragment files.
    """
    targets = Counter[str]()
    for link in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):
            targets[os.readlink(link)] += 1
    cached = [min(2, count) for target, count in targets.items() if re.search(rf"/{FOLDER}/\d+$", target)]
    n_cached = sum(cached[:FILES_OPEN_MAX])
    return targets.total() - n_cached, n_cached


def read_process(pid: int) -> dict[str, float]:
    n_descriptors, n_cached = count_descriptors(pid)
    status = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
    return {
        "memory (MiB)": sum(int(status[name].split()[0]) for name in ("RssAnon", "VmSwap")) / KiB,
        "descriptors": n_descriptors,
        **({"descriptors of cached files": n_cached} if n_cached else {}),
        "threads": int(status["Threads"]),
    }


def measure_control_state(state: ControlState) -> int:
    """Return the bytes of the state. Its two kinds of logs take days to fill, so only an excess counts."""
    content, room = state.to_snapshot(), Counter(EVENTS_MAX)
    n_bytes = REQUEST_BYTES * max(0, len(content.requests) - CONTROL_REQUESTS_REMEMBERED)
    for item in content.items:
        folder = item.key.partition("/")[0] + "/"
        room[folder] -= 1
        if room[folder] < 0:
            n_bytes += len(item.key) + len(item.value)
    return n_bytes


class ResourceSampler:
    def __init__(
        self,
        site: ModestCluster,
        store: aio.Store,
        users: Mapping[str, UserProcess],
        clients: Mapping[str, int],
        report: EnduranceReport,
    ) -> None:
        """`clients` has the process IDs of the long-running clients."""
        self._site, self._store, self._users, self._clients, self._report = (
            site,
            store,
            users,
            clients,
            report,
        )
        n_per_day = max(2, round(report.profile.day_seconds / SAMPLE_SECONDS))
        self._other_bytes: deque[float] = deque(maxlen=n_per_day)
        self._traffic: deque[list[float]] = deque(maxlen=n_per_day)
        self._totals: tuple[float, ...] = ()
        self._sectors: dict[tuple[str, int], int] = {}
        self._disk_bytes = {READ_COLUMN: 0, WRITE_COLUMN: 0}
        self._codes: set[str] = set()
        self._idle_at = 0.0, 0.0
        self._capacities: dict[NodeId, int] = {}
        self.fill = 0.0
        """The live and retained data, as a fraction of the usable share without the largest node."""

    def sum_counters(self, name: str) -> float:
        return float(sum(getattr(user.counters, name) for user in self._users.values()))

    async def sample(self) -> None:
        """Record what can be measured. During a fault, nodes, disks or volumes may be missing."""
        with suppress(OSError, KeyError):
            await trio.to_thread.run_sync(self._sample_processes)
        with suppress(FileNotFoundError, Unavailable, QuorumLost), trio.move_on_after(4 * SAMPLE_SECONDS):
            await self._sample_traffic()
            await self._sample_disks()
            await self._regulate()

    def read_moved_bytes(self) -> tuple[int, int, int]:
        """Return the bytes so far on the nodes' links, and those that their disks have read and written."""
        for path in self._find_disks().values():
            device = read_device_number(path)
            fields = Path("/sys/dev/block", device, "stat").read_text().split()
            for column in self._disk_bytes:
                sectors = int(fields[column])
                self._disk_bytes[column] += 512 * max(
                    0, sectors - self._sectors.get((device, column), sectors)
                )
                self._sectors[device, column] = sectors
        return read_link_bytes().total(), self._disk_bytes[READ_COLUMN], self._disk_bytes[WRITE_COLUMN]

    def _find_disks(self) -> dict[NodeId, Path]:
        disks = {node.node: node.directory for node in self._site.nodes}
        if not all(map(os.path.ismount, disks.values())):
            raise FileNotFoundError("A disk is not mounted.")
        return disks

    def _sample_processes(self) -> None:
        uptime, idle = map(float, Path("/proc/uptime").read_text().split())
        self._report.record("idle cores", (idle - self._idle_at[1]) / (uptime - self._idle_at[0]))
        self._idle_at = uptime, idle
        for name, pid in self._clients.items():
            for quantity, value in read_process(pid).items():
                self._report.record(f"{quantity}: {name}", value)
        daemons = [read_process(node.pid) for node in self._site.nodes]
        for quantity in daemons[0]:
            self._report.record(
                f"{quantity}: largest daemon", max(daemon.get(quantity, 0) for daemon in daemons)
            )

    async def _sample_traffic(self) -> None:
        """Average over a day, which includes one backup and one pass of expiry.

        A full scrub or rebuild is left out. Otherwise the result would depend on the third in which it falls.
        """
        link_bytes, *disk_bytes = await trio.to_thread.run_sync(self.read_moved_bytes)
        totals = self.sum_counters("written_bytes"), link_bytes, sum(disk_bytes)
        before, self._totals = self._totals or totals, totals
        self._report.record("written by users (MiB)", totals[0] / MiB)
        self._report.record("moved by links (MiB)", link_bytes / MiB)
        if self._report.is_repairing:
            return
        self._traffic.append([new - old for old, new in zip(before, totals, strict=True)])
        written, links, disks = map(sum, zip(*self._traffic, strict=True))
        if written:
            self._report.record("bytes moved per byte written: links", links / written)
            self._report.record("bytes moved per byte written: disks", disks / written)

    async def _sample_disks(self) -> None:
        """Divide by what the users have stored, so that data which the store forgot to delete shows."""
        record, status = self._report.record, await self._store.status()
        if (codes := {fact.code for fact in status.facts}) != self._codes:
            self._codes = codes
            self._report.log(f"   health checks: {', '.join(sorted(codes)) or 'none'}")
        try:
            disks = {node: os.statvfs(path) for node, path in self._find_disks().items()}
            copies = [
                self._site.read_control_copy(file)
                for path in self._find_disks().values()
                for file in path.glob("disk-*/control-copy")
            ]
        except OSError:  # A disk has lost power.
            return
        for node, disk in disks.items():
            self._capacities.setdefault(node, disk.f_blocks * disk.f_frsize)
        used = sum((disk.f_blocks - disk.f_bfree) * disk.f_frsize for disk in disks.values())
        if live := sum(self._users[name].counters.live_bytes * find_overhead(name) for name in VOLUMES):
            record("disk use per live byte", used / live)
            reclaimable = sum(disk.reclaimable_bytes for disk in status.space)
            record("disk use per live byte: not reclaimable", (used - reclaimable) / live)
        record("least free space (MiB)", min(disk.f_bavail * disk.f_frsize for disk in disks.values()) / MiB)
        record("files", sum(disk.f_files - disk.f_ffree for disk in disks.values()))
        if copies:
            copy = max(copies, key=len)
            record("control plane state with its logs (KiB)", len(copy) / KiB)
            record("control plane state (KiB)", measure_control_state(state_of(decode_snapshot(copy))) / KiB)

    async def _regulate(self) -> None:
        """Give the bulk users the space that the other volumes left at their peak of the last day."""
        capacities = sorted(self._capacities.get(node.node, 0) for node in self._site.nodes)
        if len(capacities) < len(FIRST_HOSTS) or not all(capacities):
            return
        stored = {name: await self._sample_volume(name) * find_overhead(name) for name in VOLUMES}
        total = sum(stored.values()) or 1
        bucket_share = sum(size for name, size in stored.items() if VOLUMES[name][0] == "bucket") / total
        usable = sum(usable_bytes(capacity, bucket_share) for capacity in capacities[:-1])
        self._other_bytes.append(total - sum(stored[name] for name in BULK_VOLUMES))
        for name in BULK_VOLUMES:
            share = max(MiB, usable - max(self._other_bytes)) / len(BULK_VOLUMES)
            self._users[name].counters.goal_bytes = share / find_overhead(name)
        self.fill = total / usable
        self._report.record("fill of the usable share", self.fill)

    async def _sample_volume(self, name: str) -> int:
        """Record the volume's chunks, which explain the number of files, and return its live bytes."""
        match VOLUMES[name][0]:
            case "block":
                facts = await (await self._store.block_device(name)).facts()
            case "tree":
                facts = await (await self._store.file_tree(name)).facts()
            case _:
                facts = await (await self._store.bucket(name)).facts()
        self._report.record(f"chunks: {name}", int(facts["chunks"]))
        return int(facts["live_bytes"]) + int(facts.get("kept_for_clones_bytes", 0))
