"""The cluster under test: processes on loopback, or simulated hosts with their own links and disks."""

from __future__ import annotations

import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from types import TracebackType
from typing import Self

from blockstore.daemon.local_cluster import LocalCluster, LocalNode
from blockstore.errors import Unavailable
from blockstore.ids import NodeId
from chaos.disks import DISK_BYTES, LoopDisk
from chaos.network import PORT, NamespaceNetwork, address


class ChaosCluster:
    """A context manager that starts the daemons on entry and stops them and their hosts on exit."""

    disk_bytes = DISK_BYTES
    n_spare_hosts = 0

    def __init__(
        self, directory: Path, n_nodes: int, *, plain: bool, with_hosts: bool, separate_disks: bool = False
    ) -> None:
        """With `separate_disks`, a host's loop device holds only its data, and not the node's directory."""
        self.has_separate_disks = separate_disks
        self._directory, self._n_nodes, self._plain = directory, n_nodes, plain
        self._with_hosts = with_hosts
        self._stack = ExitStack()
        self.lab: NamespaceNetwork | None = None
        self.disks: dict[NodeId, LoopDisk] = {}
        self.master_keys: list[bytes] = []
        """The keys that open the disks, if they are encrypted."""

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            if self._with_hosts:
                self.cluster = self._make_hosts(stack)
            else:
                self.cluster = stack.enter_context(
                    LocalCluster.create(
                        self._directory, self._n_nodes, security="plain" if self._plain else "tls"
                    )
                )
            self._stack = stack.pop_all()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._stack.close()

    @property
    def nodes(self) -> list[LocalNode]:
        return self.cluster.nodes

    def _make_hosts(self, stack: ExitStack) -> LocalCluster:
        directory = self._directory.resolve()
        directory.mkdir(parents=True)
        self.lab = stack.enter_context(NamespaceNetwork(self._n_nodes + self.n_spare_hosts))
        cluster = LocalCluster(directory, "tls", [])
        disks: list[LoopDisk] = []
        for host in self.lab.hosts[: self._n_nodes]:
            name = f"disk-{host}" if self.has_separate_disks else f"node-{host}"
            disk = LoopDisk(directory / f"{name}.image", directory / name)
            disk.make(self.disk_bytes)
            stack.callback(disk.unmount)
            disks.append(disk)
        stack.enter_context(cluster)  # stops before the disks are unmounted
        for host, disk in enumerate(disks, 1):
            node = self._make_node(cluster, host, disk)
            self.disks[node.node] = disk
            node.spawn()
            if host == 1:
                node.wait_ready()  # the other nodes join through this one
        for node in cluster.nodes:
            node.wait_ready()
        return cluster

    def read_wall_clock(self) -> float:
        """Return the time that the daemons see."""
        return time.time()

    def _wrapper(self, host: int) -> tuple[str, ...]:
        assert self.lab is not None
        return self.lab.wrapper(host)

    def _make_node(self, cluster: LocalCluster, host: int, disk: LoopDisk, *options: str) -> LocalNode:
        """Create a node by running the CLI on its host, the only place where its address can be bound."""
        listen = f"{address(host)}:{PORT}"
        wrapper = self._wrapper(host)
        assert cluster.credentials is not None
        directory = cluster.directory / f"node-{host}"
        arguments = ["init", str(directory), "--name", "chaos", "--credentials-out", str(cluster.credentials)]
        if host > 1:
            store = f"tcp://{cluster.nodes[0].address}"
            arguments = ["join", str(directory), "--store", store, "--credentials", str(cluster.credentials)]
        if self.has_separate_disks:
            arguments += ["--disk", str(disk.path)]
        command = [*wrapper, sys.executable, "-m", "blockstore_cli.main", "cluster", *arguments]
        result = subprocess.run(
            [*command, "--listen", listen, "--zone", f"zone-{host}", *options],
            capture_output=True,
            text=True,
            check=False,
        )
        if result.returncode:
            raise Unavailable(f"Could not create a node on host {host}: {result.stderr.strip()}")
        node = LocalNode(NodeId(host), directory, listen, wrapper)
        cluster.nodes.append(node)
        return node


def host_of(node: NodeId) -> int:
    """Return the host number of a node. Hosts join in order, so it equals the node ID."""
    return int(node)
