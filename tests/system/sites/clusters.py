"""A site: a cluster of three daemons with TLS, in a network namespace that has only a loopback interface.

The interface also has the other site's addresses, on which the proxy listens. Nothing else leaves a site.
"""

from __future__ import annotations

import ctypes
import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import blockstore
from blockstore.daemon.local_cluster import LocalNode
from blockstore.ids import NodeId
from tests.support.link_proxy import LinkProxy
from tests.support.waiting import LIMIT_SECONDS

PORT = 7440
CLONE_NEWNET = 0x40000000
HOSTS = {
    "Berlin": ["10.1.0.1", "10.1.0.2", "10.1.0.3"],
    "Munich": ["10.2.0.1", "10.2.0.2", "10.2.0.3"],
}


def set_network(namespace: int) -> None:
    """Move this thread into the network namespace with this descriptor."""
    if ctypes.CDLL(None, use_errno=True).setns(namespace, CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "Cannot enter the network namespace")


@contextmanager
def restoring_network() -> Iterator[None]:
    original = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
    try:
        yield
    finally:
        set_network(original)
        os.close(original)


def create_network() -> int:
    """Create a network namespace, which lasts until its descriptor and its processes are gone."""
    with restoring_network():
        if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), "Cannot create a network namespace")
        lines = [f"address add {host}/32 dev lo" for hosts in HOSTS.values() for host in hosts]
        subprocess.run(
            ["ip", "-batch", "-"], input="\n".join(["link set lo up", *lines, ""]), text=True, check=True
        )
        return os.open("/proc/thread-self/ns/net", os.O_RDONLY)


class Site:
    def __init__(self, name: str, desk: Path) -> None:
        """Create the site's network. `desk` is the operator's working directory for both sites."""
        self.name, self.hosts, self.desk = name, HOSTS[name], desk
        self.namespace = create_network()
        self.location = "tcp://" + ",".join(f"{host}:{PORT}" for host in self.hosts)
        self.credentials = desk / name / "admin.pem"
        wrapper = ("nsenter", f"--net=/proc/{os.getpid()}/fd/{self.namespace}", "--")
        self.nodes = [
            LocalNode(NodeId(number), desk / name / f"node-{number}", f"{host}:{PORT}", wrapper)
            for number, host in enumerate(self.hosts, 1)
        ]
        self._wrapper = wrapper

    def create(self) -> None:
        """Create the cluster and start its daemons."""
        self.credentials.parent.mkdir()
        first, *others = self.nodes
        self.run(
            f"env -u BLOCKSTORE -u BLOCKSTORE_CREDENTIALS blockstore cluster init {first.directory} --yes "
            f"--name {self.name} --machine m1 --listen {first.address} --credentials-out {self.credentials}"
        )
        first.start(LIMIT_SECONDS)
        for node in others:
            self.run(
                f"blockstore cluster join {node.directory} --machine m{node.node} --listen {node.address} "
                f"--yes --store tcp://{first.address}"
            )
            node.spawn()
        self.power_on()

    def power_on(self) -> None:
        """Start the daemons that are not running."""
        for node in self.nodes:
            node.spawn()
        for node in self.nodes:
            node.wait_ready(LIMIT_SECONDS)

    def power_off(self) -> None:
        for node in self.nodes:
            node.kill()

    def close(self) -> None:
        self.power_off()
        os.close(self.namespace)

    def run(self, script: str) -> str:
        """Run shell commands as the site's administrator, and return their output."""
        env = {name: value for name, value in os.environ.items() if not name.startswith("BLOCKSTORE")} | {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "BLOCKSTORE": self.location,
            "BLOCKSTORE_CREDENTIALS": str(self.credentials),
        }
        done = subprocess.run(
            [*self._wrapper, "bash", "-euo", "pipefail", "-c", script],
            cwd=self.desk, env=env, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False,
        )  # fmt: skip
        assert done.returncode == 0, f"In {self.name}:\n{script}\n{done.stdout}\n{done.stderr}"
        return done.stdout

    @contextmanager
    def connect(self) -> Iterator[blockstore.Store]:
        """Connect from inside the site. This thread stays there until the block ends."""
        with self._inside(), blockstore.connect(self.location, credentials=self.credentials) as store:
            yield store

    def route_to(self, other: Site, link: LinkProxy) -> None:
        """Let this site reach the data ports of the other site through the link."""
        for host in other.hosts:
            with self._inside():
                listener = socket.create_server((host, PORT))
            link.forward(partial(other._dial, host), listener)

    def _dial(self, host: str) -> socket.socket:
        with self._inside():
            return socket.create_connection((host, PORT), LIMIT_SECONDS)

    @contextmanager
    def _inside(self) -> Iterator[None]:
        with restoring_network():
            set_network(self.namespace)
            yield
