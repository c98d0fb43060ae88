"""The measurement of one case on a new cluster. Data is loaded and verified without limits or faults."""

from __future__ import annotations

import statistics
import time
from collections import Counter
from collections.abc import Generator, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

import blockstore
from benchmarks.flow.cases import DISK_BYTES_PER_SECOND, SLOW_MEMBER_MBITS, FlowCase, FlowResult
from benchmarks.flow.modeled_disk import open_model
from benchmarks.flow.testbed import (
    CLIENT_HOSTS,
    NODE_HOSTS,
    START_SECONDS_MAX,
    TimedOperation,
    WorkerProcess,
    running_cluster,
)
from benchmarks.flow.worker import BUCKET, VERSION_BYTES, WorkerJob, generate_value, split_batch, with_version
from blockstore.daemon.local_cluster import LocalCluster
from blockstore.ids import KiB
from chaos.network import NamespaceNetwork, read_link_bytes
from chaos.partial_faults import EVICTED

N_BASELINE_ROUNDS = 5
FAULT_SECONDS = 4.0
N_FIRST_GETS_PER_NODE = 5
METADATA_BYTES_MAX = 64 * KiB
"""A node that sent more during a get has sent a part of the value."""


@dataclass(frozen=True, slots=True)
class FlowOptions:
    api: str
    node_sources: Sequence[Sequence[str]]
    client_source: Sequence[str]
    saturation_seconds: float
    limit_seconds: float
    congestion_control: str | None = None


def run_case(case: FlowCase, options: FlowOptions, directory: Path) -> FlowResult:
    models_disks = case.bottleneck == "disks" or case.fault == "hung-disk"
    with NamespaceNetwork(len(NODE_HOSTS + CLIENT_HOSTS)) as network:
        if options.congestion_control:
            for host in NODE_HOSTS + CLIENT_HOSTS:
                network.set_congestion_control(host, options.congestion_control)
        with (
            running_cluster(directory, network, options.node_sources, models_disks=models_disks) as cluster,
            blockstore.connect(cluster.location, credentials=cluster.credentials) as store,
        ):
            return _FlowRun(case, options, network, cluster, store).measure()


class _FlowRun:
    def __init__(
        self,
        case: FlowCase,
        options: FlowOptions,
        network: NamespaceNetwork,
        cluster: LocalCluster,
        store: blockstore.Store,
    ) -> None:
        self._case, self._options = case, options
        self._network, self._cluster, self._store = network, cluster, store
        self._disks = {host: open_model(cluster.directory / f"disk-{host}") for host in NODE_HOSTS}
        self._bucket = store.create_bucket(BUCKET, policy=case.policy)
        self._owner = store.buckets()[0].owner
        self._jobs = [self._create_job(index) for index in range(case.n_clients)]
        self._history: list[TimedOperation] = []
        self._traffic = Counter[tuple[str, int]]()  # The bytes of the last phase.

    def measure(self) -> FlowResult:
        case = self._case
        self._bucket.put("ready", b"The journal is open.")
        for task in (task for job in self._jobs if job.operation == "get" for task in job.tasks):
            self._bucket.put(task, generate_value(task, case.size_bytes))
        if case.operation == "mixed":
            result = self._measure_saturation()
        elif case.operation == "first-get":
            result = self._measure_first_get()
        elif case.fault:
            result = self._measure_fault()
        else:
            with self._limited_clients() as clients:
                result = self._run_phase(clients, case.n_rounds)
        result.failures += [*self._verify_writes(), *(entry.error for entry in self._history if entry.error)]
        result.failures.sort(key=lambda failure: "WRONG DATA" not in failure)
        return result

    def _create_job(self, index: int) -> WorkerJob:
        case, cluster = self._case, self._cluster
        operations = {"mixed": "get" if index % 2 else "put", "first-get": "get"}
        return WorkerJob(
            cluster.location,
            str(cluster.credentials),
            self._options.api,
            operations.get(case.operation, case.operation),
            case.size_bytes,
            tasks=[f"task-{index}-{task}" for task in range(case.n_tasks)],
            overwrites=case.operation == "mixed",  # This lets the nodes reclaim space during a long run.
            history=str(cluster.directory / f"client-{index + 1}.jsonl"),
        )

    @contextmanager
    def _limited_clients(self) -> Generator[list[WorkerProcess]]:
        """Connect the clients, and then impose the bottleneck."""
        case = self._case
        # Saturating the links of three nodes takes three client links.
        hosts = CLIENT_HOSTS if case.bottleneck == "all" else CLIENT_HOSTS[:1]
        limited: dict[str, Sequence[int]] = {"client": hosts, "nodes": NODE_HOSTS, "all": NODE_HOSTS + hosts}
        limited["hosts"] = limited["all"]
        with ExitStack() as stack:
            clients = []
            for index, job in enumerate(self._jobs):
                wrapper = (*self._network.wrapper(hosts[index % len(hosts)]), *self._options.client_source)
                clients.append(WorkerProcess(stack, wrapper, job))
            for client in clients:
                client.wait_idle(time.monotonic() + START_SECONDS_MAX)
            for host in limited.get(case.bottleneck, ()):
                stack.enter_context(self._network.limited(host, case.mbits, case.queue_ms))
            if case.bottleneck == "disks":
                for disk in self._disks.values():
                    disk.bytes_per_second = DISK_BYTES_PER_SECOND
                    stack.callback(setattr, disk, "bytes_per_second", 0)
            yield clients

    def _read_counters(self) -> Counter[tuple[str, int]]:
        written = {("written", host): disk.written_bytes for host, disk in self._disks.items()}
        return read_link_bytes() + Counter(written)

    def _bottleneck_counters(self) -> list[tuple[str, int]]:
        match self._case.bottleneck:
            case "client":
                return [("received" if self._jobs[0].operation == "get" else "sent", CLIENT_HOSTS[0])]
            case "nodes" | "hosts":
                senders = NODE_HOSTS + (CLIENT_HOSTS if self._case.bottleneck == "hosts" else ())
                return [max((("sent", host) for host in senders), key=self._traffic.__getitem__)]
            case "disks":
                return [("written", host) for host in NODE_HOSTS]
            case "all":
                return [(direction, host) for direction in ("sent", "received") for host in NODE_HOSTS]

    def _needed_bytes(self, operation: TimedOperation) -> float:
        case = self._case
        if case.bottleneck == "all" and operation.kind == "put":  # The nodes send all copies but one.
            return case.size_bytes * (2 * len(NODE_HOSTS) - 1)
        return case.size_bytes * (len(NODE_HOSTS) if case.bottleneck == "disks" else case.n_copies)

    def _run_phase(self, clients: Sequence[WorkerProcess], n_rounds: int, seconds: float = 0) -> FlowResult:
        before, start = self._read_counters(), time.monotonic()
        for client in clients:
            client.start_phase(n_rounds, seconds)
        for client in clients:
            client.wait_idle(start + seconds + self._options.limit_seconds)
        self._traffic = self._read_counters() - before
        operations = [entry for client in clients for entry in client.read_operations()]
        if not operations:
            raise TimeoutError("No operation started within the time limit.")
        self._history += operations
        crossed = [self._traffic[counter] for counter in self._bottleneck_counters()]
        capacity_bytes = self._case.bytes_per_second * (max(entry.end for entry in operations) - start)
        useful_bytes = sum(self._needed_bytes(entry) for entry in operations if not entry.error)
        result = FlowResult(
            share=useful_bytes / capacity_bytes / len(crossed),
            amplification=sum(crossed) / sum(map(self._needed_bytes, operations)),
            longest_seconds=max(entry.end - entry.start for entry in operations),
        )
        if self._case.bottleneck == "all":
            result.note = (
                f"links {min(crossed) / capacity_bytes:.0%} to {max(crossed) / capacity_bytes:.0%} busy"
            )
        return result

    def _measure_baseline(self, clients: Sequence[WorkerProcess]) -> float:
        self._run_phase(clients, N_BASELINE_ROUNDS)
        return statistics.median(entry.end - entry.start for entry in self._history)

    def _choose_victim(self, leader: int) -> int:
        """Choose the owner, the member that served most reads, or a member without another role."""
        if self._case.fault == "frozen-owner":
            return self._owner
        members = [host for host in NODE_HOSTS if host != self._owner]
        if self._case.operation == "get":
            return max(members, key=lambda host: self._traffic["sent", host])
        return next(host for host in members if host != leader)

    @contextmanager
    def _fault(self, victim: int) -> Generator[None]:
        node = self._cluster.nodes[victim - 1]
        with ExitStack() as stack:
            match self._case.fault:
                case "killed":
                    node.kill()
                    stack.callback(node.start)
                case "slow":
                    stack.enter_context(self._network.limited(victim, SLOW_MEMBER_MBITS, self._case.queue_ms))
                case "hung-disk":
                    self._disks[victim].is_hung = True
                    stack.callback(setattr, self._disks[victim], "is_hung", False)
                case _:
                    node.freeze()
                    stack.callback(node.thaw)
            yield

    def _measure_fault(self) -> FlowResult:
        with self._limited_clients() as clients:
            usual_seconds = self._measure_baseline(clients)
            leader = self._store.status().leader
            victim = self._choose_victim(leader)
            read_share = self._traffic["sent", victim] / self._traffic["received", CLIENT_HOSTS[0]]
            with self._fault(victim):
                result = self._run_phase(clients, 2, FAULT_SECONDS)
        result.usual_seconds = usual_seconds
        result.note = f"victim {victim}, owner {self._owner}, leader {leader}"
        if self._case.operation == "get":
            result.note += f"; the victim had served {read_share:.0%}"
        return result

    def _measure_first_get(self) -> FlowResult:
        """Slow down each node in turn, until a new client chooses the slow one for its first get."""
        with self._limited_clients() as clients:
            usual_seconds = self._measure_baseline(clients)
        for victim in NODE_HOSTS[::-1] * N_FIRST_GETS_PER_NODE:
            with self._limited_clients() as clients, self._fault(victim):
                result = self._run_phase(clients, 1)
            if self._traffic["sent", victim] > METADATA_BYTES_MAX:
                result.usual_seconds, result.note = usual_seconds, f"victim {victim}, owner {self._owner}"
                return result
        raise OSError("No client read from the slow node.")

    def _measure_saturation(self) -> FlowResult:
        for host in NODE_HOSTS[1:]:  # Every node gets a volume that could fail over.
            self._store.create_bucket(f"idle-{host}").put("ready", b"The journal is open.")
        with self._limited_clients() as clients:
            before = self._store.status()
            result = self._run_phase(clients, 1, self._options.saturation_seconds)
        after = self._store.status()
        result.disruptions = {
            "elections": after.term - before.term,
            "failovers": sum(view.epoch for view in after.volumes)
            - sum(view.epoch for view in before.volumes),
            "evictions": sum(event.code == EVICTED for event in self._store.past_events()),
        }
        return result

    def _verify_writes(self) -> Iterator[str]:
        """Read back every object with an acknowledged write. A write that failed may have replaced it."""
        writes = {entry.name: entry for entry in self._history if entry.kind != "get" and not entry.error}
        failed = {(entry.name, entry.version) for entry in self._history if entry.error}
        for name, write in writes.items():
            value = generate_value(write.task, self._case.size_bytes)
            keys = list(split_batch(name, value)) if write.kind == "batch" else [name]
            stored = b"".join(self._bucket.get(key) for key in keys)
            version = int.from_bytes(stored[:VERSION_BYTES])
            if stored != with_version(value, version if (name, version) in failed else write.version):
                yield f"WRONG DATA in {name}"
