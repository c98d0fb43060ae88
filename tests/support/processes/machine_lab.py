"""Three machines of four daemons each: one machine dies under load, and then all are upgraded.

Run `python -m tests.support.processes.machine_lab DIRECTORY` in private namespaces. It prints its
observations as JSON.
"""

from __future__ import annotations

import json
import random
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import blockstore
from blockstore.codec.files.fragment_file import NO_CHUNK, decode_header
from blockstore.codec.messages import MachineMargins
from blockstore.daemon.local_cluster import LocalCluster, LocalNode
from blockstore.ids import ChunkId, DiskId, KiB, NodeId
from chaos.network import PORT, NamespaceNetwork, address
from tests.support.waiting import LIMIT_SECONDS, wait_for, wait_until

HOSTS = {"m1": 1, "m2": 2, "m3": 3}
N_DISKS = 4
POLICIES = {"copies": None, "coded": "ec(4,2)"}
SIZES = (2 * KiB, 2 * KiB, 300 * KiB)
"""Small objects stay in the journal, and large ones go to chunks of the volume's policy."""
WRITES = 6
"""The writes that each bucket must acknowledge in each phase."""
WRITE_PAUSE_SECONDS = 0.2

EARLIER_RELEASE = (
    sys.executable,
    "-c",
    "import runpy, sys, blockstore.version as version; version.RELEASE = '0.6.99'; del sys.argv[:3]; "
    "runpy.run_module(sys.argv[0], run_name='__main__')",
)
"""A prefix for `python -m`. The current source then reports an earlier release."""


class MachineLab:
    """The daemons of all machines, created with the commands that an operator would use."""

    def __init__(self, directory: Path, network: NamespaceNetwork) -> None:
        self.cluster = LocalCluster(directory, "tls", [])
        self.machines: dict[str, list[LocalNode]] = {name: [] for name in HOSTS}
        self._network = network
        self._disks: dict[NodeId, Path] = {}

    def create(self) -> None:
        """Create the cluster on the first machine, and give each further disk a node of its own."""
        for name, host in HOSTS.items():
            root, wrapper = self.cluster.directory / name, self._network.wrapper(host)
            disks = [root / f"disk-{number}" for number in range(N_DISKS)]
            options = ["--machine", name, "--listen", f"{address(host)}:{PORT}"]
            if not self.cluster.nodes:
                options_of_first = [f"--disk={disks[0]}", f"--credentials-out={self.cluster.credentials}"]
                run_command(wrapper, "cluster", "init", str(root / "first"), *options, *options_of_first)
                self._spawn(name, NodeId(1), root / "first", f"{address(host)}:{PORT}", disks.pop(0))
                self.cluster.nodes[0].wait_ready(LIMIT_SECONDS)
            options += [f"--disk={disk}" for disk in disks]
            joined = self.ask("cluster", "join", str(root / "nodes"), "--per-disk", *options, wrapper=wrapper)
            for node in joined["nodes"]:
                self._spawn(name, node["node"], Path(node["dir"]), node["address"], Path(node["disk"]))
        for node in self.cluster.nodes:
            node.wait_ready(LIMIT_SECONDS)

    def _spawn(self, machine: str, number: NodeId, directory: Path, listen: str, disk: Path) -> None:
        node = LocalNode(
            number, directory, listen, (*self._network.wrapper(HOSTS[machine]), *EARLIER_RELEASE)
        )
        self.cluster.nodes.append(node)
        self.machines[machine].append(node)
        self._disks[number] = disk
        node.spawn()

    def ask(self, *words: str, wrapper: Sequence[str] = ()) -> dict[str, Any]:
        """Run a command against the cluster, and return its JSON report."""
        store = ("--store", self.cluster.location, "--credentials", str(self.cluster.credentials))
        return run_command(wrapper, *words, *store)

    def power_off(self, machine: str) -> None:
        """Kill a machine's daemons after disconnecting it, so that no peer sees its connections close."""
        self._network.cut(self._links(machine))
        for node in self.machines[machine]:
            node.kill()

    def power_on(self, machine: str) -> None:
        self._network.heal(self._links(machine))
        self._start(machine)

    def upgrade(self, machine: str) -> None:
        """Restart a machine's daemons together with the current release."""
        for node in self.machines[machine]:
            node.request_stop()
        for node in self.machines[machine]:
            node.wait_stopped(LIMIT_SECONDS)
            node.wrapper = self._network.wrapper(HOSTS[machine])
        self._start(machine)

    def _start(self, machine: str) -> None:
        for node in self.machines[machine]:
            node.spawn()
        for node in self.machines[machine]:
            node.wait_ready(LIMIT_SECONDS)

    def _links(self, machine: str) -> list[tuple[int, int]]:
        host = HOSTS[machine]
        return [link for peer in self._network.peers(host) for link in ((host, peer), (peer, host))]

    def read_layouts(self, status: blockstore.Status) -> dict[str, list[str]]:
        """Return how each volume's chunks lie on the machines, according to the fragment files.

        "4+2: 2 2 2" stands for chunks of ec(4,2) with two fragments on each of three machines.
        """
        machines: dict[tuple[ChunkId, str], Counter[str]] = {}
        for node in status.nodes:
            [(disk, *_)] = node.disks
            for chunk in read_fragments(self._disks[node.node], disk):
                machines.setdefault(chunk, Counter())[node.machine] += 1
        return {
            volume.name: sorted(
                {
                    f"{code}: {' '.join(map(str, sorted(counts.values())))}"
                    for (chunk, code), counts in machines.items()
                    if chunk.volume == volume.volume
                }
            )
            for volume in status.volumes
        }


def run_command(wrapper: Sequence[str], *words: str) -> dict[str, Any]:
    """Run a command that may exit with the verdict of a check, and return its JSON report."""
    command = [*wrapper, sys.executable, "-m", "blockstore_cli.main", *words, "--json"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode < 3, done.stderr
    return {**json.loads(done.stdout), "exit": done.returncode}


def read_fragments(directory: Path, disk: DiskId) -> list[tuple[ChunkId, str]]:
    """Return the chunk and the code, as "k+m", of each fragment on a disk."""
    fragments: list[tuple[ChunkId, str]] = []
    for path in (directory / "fragments").glob("[0-9]" * 8):
        try:
            with path.open("rb") as file:
                header = decode_header(file.read(8 * KiB), disk, int(path.name))
        except FileNotFoundError:  # The daemon has just removed the slot.
            continue
        if header is not None and header.chunk != NO_CHUNK:
            fragments.append((header.chunk, f"{header.k}+{header.m}"))
    return fragments


def content(number: int) -> bytes:
    return random.Random(number).randbytes(SIZES[number % len(SIZES)])


class Load:
    """A client for each bucket that writes and reads until it is stopped, and never repeats a call."""

    def __init__(self, store: blockstore.Store, pool: ThreadPoolExecutor) -> None:
        self._buckets = {name: store.create_bucket(name, policy=policy) for name, policy in POLICIES.items()}
        self._n_written = dict.fromkeys(POLICIES, 0)
        self._stopping = threading.Event()
        self._clients = [pool.submit(self._run, name) for name in POLICIES]

    def _run(self, name: str) -> None:
        bucket, rng = self._buckets[name], random.Random(0)
        while not self._stopping.wait(WRITE_PAUSE_SECONDS):
            number = self._n_written[name]
            bucket.put(str(number), content(number), timeout=LIMIT_SECONDS)
            self._n_written[name] += 1
            earlier = rng.randint(0, number)
            assert bucket.get(str(earlier), timeout=LIMIT_SECONDS) == content(earlier)

    def wait_for_writes(self) -> None:
        """Wait for `WRITES` more writes in each bucket. Raise the error that ended a client, if any."""
        targets = {name: n + WRITES for name, n in self._n_written.items()}

        def has_progressed() -> bool:
            for client in self._clients:
                if client.done():
                    client.result()
            return all(self._n_written[name] >= target for name, target in targets.items())

        wait_until(has_progressed)

    def find_lost(self) -> list[str]:
        """Read every acknowledged object, and return those whose content is wrong."""
        return [
            f"{name}:{number}"
            for name, bucket in self._buckets.items()
            for number in range(self._n_written[name])
            if bucket.get(str(number), timeout=LIMIT_SECONDS) != content(number)
        ]

    def stop(self) -> None:
        self._stopping.set()
        for client in self._clients:
            client.result()


def wait_for_status(store: blockstore.Store, holds: Callable[[blockstore.Status], bool]) -> blockstore.Status:
    return wait_for(lambda: store.status(timeout=LIMIT_SECONDS), holds)


def wait_for_report(lab: MachineLab, line: str, holds: Callable[[dict[str, Any]], bool]) -> dict[str, Any]:
    """Repeat a command until its report meets a condition, and return that report."""
    return wait_for(lambda: lab.ask(*line.split()), holds)


def wait_for_layouts(lab: MachineLab, status: blockstore.Status) -> dict[str, list[str]]:
    """Wait until no chunk has more than a third of its fragments on one machine, and return the layouts."""

    def read_if_even() -> dict[str, list[str]]:
        layouts = lab.read_layouts(status)
        is_even = all(set(found) <= {"1+2: 1 1 1", "4+2: 2 2 2"} for found in layouts.values())
        return layouts if is_even else {}

    return wait_until(read_if_even)


def is_healthy(status: blockstore.Status) -> bool:
    return status.severity == 0 and len(status.machines) == len(HOSTS)


def lose_a_machine(lab: MachineLab, store: blockstore.Store, load: Load) -> dict[str, Any]:
    """Power off the leader's machine, use the store without it, and power it on again."""
    status = wait_for_status(store, is_healthy)
    [dead] = [machine.name for machine in status.machines if status.leader in machine.nodes]
    lab.power_off(dead)
    load.wait_for_writes()
    survivors = [node.node for node in status.nodes if node.machine != dead]
    report = wait_for_report(
        lab,
        "cluster status",
        lambda report: [node["id"] for node in report["nodes"] if node["live"]] == survivors,
    )
    # Free nodes remain, but the policy forbids a second copy on their machines.
    wait_until(lambda: set(lab.read_layouts(status)["copies"]) <= {"1+2: 1 1 1", "1+2: 1 1", "1+2: 1"})
    survivor = next(name for name in HOSTS if name != dead)
    observed = {
        "machine": dead,
        "down": [[fact["code"], fact["of"]] for fact in report["facts"] if fact["code"].endswith("-down")],
        "second_stop": lab.ask("node", "may-stop", "--machine", survivor)["exit"],
        "lost": load.find_lost(),
    }
    lab.power_on(dead)
    return observed


def upgrade(lab: MachineLab, load: Load) -> list[dict[str, Any]]:
    """Follow `upgrade-check` to its end, and return its steps."""
    steps: list[dict[str, Any]] = []
    while (plan := wait_for_report(lab, "cluster upgrade-check", lambda plan: not plan["exit"]))["old"]:
        steps.append({"machine": plan["next_machine"], "nodes": plan["next_nodes"]})
        lab.upgrade(plan["next_machine"])
        load.wait_for_writes()
    return steps


def main(directory: Path) -> None:
    with ExitStack() as stack:
        lab = MachineLab(directory, stack.enter_context(NamespaceNetwork(len(HOSTS))))
        stack.enter_context(lab.cluster)
        lab.create()
        cluster = lab.cluster
        store = stack.enter_context(blockstore.connect(cluster.location, credentials=cluster.credentials))
        wait_for_status(store, is_healthy)
        load = Load(store, stack.enter_context(ThreadPoolExecutor(len(POLICIES))))
        stack.callback(load.stop)
        load.wait_for_writes()
        status = wait_for_status(store, lambda status: status.machine_margins == MachineMargins(1, 1))
        report: dict[str, Any] = {
            "nodes": {machine.name: machine.nodes for machine in status.machines},
            "layouts_before": wait_for_layouts(lab, status),
        }
        report["outage"] = lose_a_machine(lab, store, load)
        report["upgrade"] = upgrade(lab, load)
        load.stop()
        report["layouts_after"] = wait_for_layouts(lab, status)
        report["lost"] = load.find_lost()
    print(json.dumps(report))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
