"""A cluster of daemon processes on loopback, for `dev`, `demo`, `bench`, chaos runs and tests.

Its directory contains:

- `cluster.json`, written last, after every node has joined.
- `admin.pem`, the administrator's credential, unless the cluster runs without TLS. It appears only after
  every node has joined, so that no client creates a volume with the default policy of a smaller cluster.
- `node-1/` and so on, one directory per node. `node-1.log` holds the daemon's stderr.

This module is blocking and does not need trio. Each daemon runs in its own session, so Ctrl-C reaches only
the caller, which then stops them. A daemon exits when its standard input closes, so it never outlives the
caller. Signals are sent only through the handles of processes that this module started.
"""

from __future__ import annotations

import fcntl
import json
import os
import random
import re
import selectors
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Generator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from blockstore.daemon.setup import setup
from blockstore.daemon.setup.node_directory import list_names
from blockstore.daemon.tunables import with_tunables
from blockstore.errors import AddressInUse, InvalidRequest, NotAStore, StoreLocked, Unavailable, of_path
from blockstore.ids import NodeId
from blockstore.runtime.file_creation import create_directories, create_temporary_file, open_or_create

READY_SECONDS_MAX = 30.0
"""The startup timeout of a daemon. Starting twelve interpreters on two busy cores took 6 s."""

STOP_SECONDS_MAX = 10.0
"""The time after which a stopping daemon is killed. It normally syncs and exits within a second."""

LOG_LINES_SHOWN = 15

DEFAULT_PORT = 7440
"""The first port that `blockstore dev` tries. Node i uses this port + 2i, and the next port for its bus."""

PORTS_FROM, PORTS_BELOW = 10_000, 32_000
"""Linux assigns higher ports to outgoing connections, which could take a killed daemon's port."""

_EARLY_CREDENTIALS = "node-1/admin.pem"
_CLUSTER_FILE = re.compile(r"node-[0-9]+(\.log)?|admin\.pem|cluster\.json(\.part)?")


@dataclass(slots=True)
class LocalNode:
    """One daemon: its directory, its address and, while it runs, its process."""

    node: NodeId
    directory: Path
    address: str  # host:port
    wrapper: tuple[str, ...] = ()
    """A command prefix that execs the daemon, for example in a network namespace."""
    process: subprocess.Popen[bytes] | None = None
    frozen: bool = False
    ready: bool = field(default=False, repr=False)
    memory_bytes: int | None = None
    """The daemon's memory budget, or None for its part of the machine."""

    @property
    def pid(self) -> int:
        """The process ID, or 0 if the daemon is not running."""
        process = self.process  # Another thread may stop the daemon meanwhile.
        return process.pid if process is not None and process.poll() is None else 0

    @property
    def running(self) -> bool:
        return self.pid != 0

    @property
    def log(self) -> Path:
        """The path of the node's log file."""
        return self.directory.with_suffix(".log")

    def spawn(self) -> None:
        """Start the daemon without waiting for it. Do nothing if it is already running."""
        if self.running:
            return
        self.ready = self.frozen = False
        command = [sys.executable, "-m", "blockstore_cli.main", "node", "start", str(self.directory)]
        if self.memory_bytes is not None:
            command += ["--memory", str(self.memory_bytes)]
        with open(open_or_create(self.log, os.O_WRONLY | os.O_APPEND, 0o666), "ab") as log:
            self.process = subprocess.Popen(
                [*self.wrapper, *command, "--ready-json", "--until-stdin-ends"],
                stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, start_new_session=True,
                env=with_tunables(os.environ),
            )  # fmt: skip

    def wait_ready(self, seconds: float = READY_SECONDS_MAX) -> None:
        """Wait until the daemon reports that it is ready, or raise `Unavailable` with the end of its log."""
        if self.ready:
            return
        assert self.process is not None, "spawn comes first"
        assert self.process.stdout is not None  # Popen was given stdout=PIPE.
        with selectors.DefaultSelector() as selector:
            selector.register(self.process.stdout, selectors.EVENT_READ)
            readable = selector.select(seconds)
        line = self.process.stdout.readline() if readable else b""
        if not line:
            reason = "exited" if readable else f"was not ready after {seconds:.0f} s"
            raise Unavailable(
                f"Node {self.node} {reason}. The last lines of {self.log} are:\n{self.log_tail()}"
            )
        self.ready = True

    def start(self, seconds: float = READY_SECONDS_MAX) -> None:
        """Spawn the daemon and wait until it is ready."""
        self.spawn()
        self.wait_ready(seconds)

    def kill(self) -> None:
        """Send SIGKILL and wait for the process to exit.

        Unlike a power failure, this keeps the page cache.
        """
        self._signal(signal.SIGKILL)
        self._reap(None)

    def stop(self, seconds: float = STOP_SECONDS_MAX) -> None:
        """Stop the daemon gracefully, or kill it after `seconds`. Do nothing if it is not running."""
        self.request_stop()
        self.wait_stopped(seconds)

    def request_stop(self, signum: signal.Signals = signal.SIGTERM) -> None:
        """Send the daemon a stop signal without waiting, resuming it first if it is frozen."""
        if self.frozen:
            self.thaw()
        self._signal(signum)

    def wait_stopped(self, seconds: float) -> None:
        """Wait for the daemon to exit after `request_stop`, and kill it after `seconds`."""
        self._reap(seconds)

    def freeze(self) -> None:
        """Send SIGSTOP. The process keeps its connections but stops responding."""
        self._signal(signal.SIGSTOP)
        self.frozen = True

    def thaw(self) -> None:
        """Resume a frozen daemon with SIGCONT."""
        self._signal(signal.SIGCONT)
        self.frozen = False

    def log_tail(self) -> str:
        """Return the last lines of the node's log, or "(nothing)"."""
        try:
            lines = self.log.read_text(errors="replace").splitlines()
        except FileNotFoundError:
            return "(nothing)"
        return "\n".join(lines[-LOG_LINES_SHOWN:]) or "(nothing)"

    def _signal(self, signum: signal.Signals) -> None:
        """Send a signal to the daemon process, if there is one."""
        if (process := self.process) is not None:
            process.send_signal(signum)  # This does nothing after the process has been reaped.

    def _reap(self, seconds: float | None) -> None:
        """Wait for the process to exit, kill it after `seconds`, and close its pipes."""
        process, self.process = self.process, None
        self.ready = self.frozen = False
        if process is None:
            return
        try:
            process.wait(seconds)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()
        for pipe in (process.stdin, process.stdout):
            if pipe is not None:
                pipe.close()


class LocalCluster:
    """A cluster of local daemons. As a context manager, it stops them on exit."""

    def __init__(self, directory: Path, security: setup.Security, nodes: Sequence[LocalNode]) -> None:
        self.directory = directory  # An absolute path.
        self.security: setup.Security = security
        self.nodes = list(nodes)

    @classmethod
    def create(
        cls,
        directory: Path,
        n_nodes: int,
        *,
        security: setup.Security = "tls",
        first_port: int | None = None,
        disks_per_node: int = 1,
        memory_bytes: int | None = None,
        n_machines: int | None = None,
        master_keys: Sequence[bytes] = (),
    ) -> LocalCluster:
        """Create a cluster in an empty or missing directory, start it, and wait until every node is ready.

        On failure, everything created in the directory is removed. Each node is its own machine and zone,
        unless `n_machines` is given: then the nodes are assigned to that many machines in turn, without
        zones. If `first_port` is None, a free port range is chosen at random. `memory_bytes` is the budget of
        each node. With `master_keys`, the nodes are encrypted, and the environment must supply one of them.
        """
        if n_nodes < 1:
            raise InvalidRequest(f"A cluster needs at least 1 node, not {n_nodes}.")
        if n_machines is not None and not 1 <= n_machines <= n_nodes:
            raise InvalidRequest(f"{n_nodes} nodes can run on 1 to {n_nodes} machines, not {n_machines}.")
        directory = directory.resolve()
        with ExitStack() as stack:
            try:
                create_directories(directory)
                stack.enter_context(_creation_lock(directory))
                is_empty = not list_names(directory)
            except StoreLocked:
                raise
            except OSError as error:
                raise of_path(error, str(directory)) from error
            if not is_empty:
                raise NotAStore(
                    str(directory), "it contains other files, or a cluster whose creation was interrupted"
                )
            first_port = find_free_ports(n_nodes) if first_port is None else first_port
            cluster = cls(directory, security, [])
            try:
                for index in range(n_nodes):
                    cluster._add(index, first_port, disks_per_node, memory_bytes, n_machines, master_keys)
                for node in cluster.nodes:
                    node.wait_ready()
                if cluster.credentials is not None:
                    (directory / _EARLY_CREDENTIALS).rename(cluster.credentials)
                cluster._write()
            except BaseException:
                cluster.stop()
                _remove_cluster_files(directory)  # A partial cluster would block later attempts.
                raise
        return cluster

    @classmethod
    def open(cls, directory: Path) -> LocalCluster:
        """Open a cluster made by `create`, without starting it. Raise `NotAStore` if there is none."""
        directory = directory.resolve()
        try:
            manifest = json.loads((directory / "cluster.json").read_text())
            nodes = [
                LocalNode(NodeId(node["id"]), directory / node["dir"], node["address"])
                for node in manifest["nodes"]
            ]
            security = manifest["security"]
            if security not in ("tls", "plain"):
                raise ValueError(f"security is {security!r}")
            return cls(directory, security, nodes)
        except FileNotFoundError:
            raise NotAStore(str(directory), "it contains no cluster.json") from None
        except (ValueError, KeyError, TypeError, RecursionError) as error:
            raise NotAStore(str(directory), f"its cluster.json is invalid ({error})") from error

    @classmethod
    def exists(cls, directory: Path) -> bool:
        """Return True if the directory contains a `cluster.json`."""
        return (directory / "cluster.json").exists()

    @property
    def credentials(self) -> Path | None:
        """The path of the administrator's credential, or None without TLS."""
        return self.directory / "admin.pem" if self.security == "tls" else None

    @property
    def location(self) -> str:
        """The cluster's URL, for `--store` and `blockstore.connect`."""
        return "tcp://" + ",".join(node.address for node in self.nodes)

    def start(self) -> None:
        """Start every daemon that is not running, and wait until all are ready."""
        self.spawn()
        self.wait_ready()

    def spawn(self) -> None:
        """Start every daemon that is not running, without waiting for it."""
        for node in self.nodes:
            if not node.running:
                _check_free(node.address)
                node.spawn()

    def wait_ready(self) -> None:
        for node in self.nodes:
            node.wait_ready()

    def stop(self) -> None:
        """Stop all daemons concurrently and wait for them.

        SIGINT skips the handover, since no node remains.
        """
        for node in self.nodes:
            node.request_stop(signal.SIGINT)
        until = time.monotonic() + STOP_SECONDS_MAX
        for node in self.nodes:
            node.wait_stopped(max(0.1, until - time.monotonic()))

    def describe(self) -> dict[str, Any]:
        """Return the report that `blockstore dev --json` prints."""
        return {
            "store": self.location,
            "credentials": str(self.credentials) if self.credentials else None,
            "nodes": [
                {"id": node.node, "pid": node.pid, "dir": str(node.directory), "address": node.address}
                for node in self.nodes
            ],
        }

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.stop()

    def _add(
        self,
        index: int,
        first_port: int,
        disks_per_node: int,
        memory_bytes: int | None,
        n_machines: int | None,
        master_keys: Sequence[bytes],
    ) -> None:
        """Create and spawn node `index`.

        The first node must be ready before others can join through it. Each later node starts up while the
        next one joins.
        """
        directory = self.directory / f"node-{index + 1}"
        address = f"127.0.0.1:{first_port + 2 * index}"
        disks = [directory / f"disk-{number + 1}" for number in range(disks_per_node)]
        zone = () if n_machines else (f"zone-{index + 1}",)
        machine = f"machine-{(index % n_machines if n_machines else index) + 1}"
        _check_free(address)
        bus_port = first_port + 2 * index + 1
        credentials = self.directory / _EARLY_CREDENTIALS if self.credentials else None
        if index == 0:
            setup.init_cluster(
                directory,
                name=self.directory.name or "dev",
                listen=address,
                bus_port=bus_port,
                disks=disks,
                zone=zone,
                machine=machine,
                security=self.security,
                credentials_out=credentials,
                master_keys=master_keys,
            )
            node = NodeId(1)
        else:
            node = setup.join_cluster(
                directory,
                store=f"tcp://{self.nodes[0].address}",
                credentials=credentials,
                listen=address,
                bus_port=bus_port,
                disks=disks,
                zone=zone,
                machine=machine,
                master_keys=master_keys,
            )
        self.nodes.append(LocalNode(node, directory, address, memory_bytes=memory_bytes))
        self.nodes[-1].spawn()
        if index == 0:
            self.nodes[0].wait_ready()

    def _write(self) -> None:
        """Atomically write the security mode and the list of nodes to `cluster.json`."""
        nodes = [
            {"id": node.node, "dir": node.directory.name, "address": node.address} for node in self.nodes
        ]
        text = json.dumps({"security": self.security, "nodes": nodes}, indent=2) + "\n"
        part = self.directory / "cluster.json.part"
        with open(create_temporary_file(part, os.O_WRONLY, 0o666), "w") as file:
            file.write(text)
        part.replace(self.directory / "cluster.json")


def find_free_ports(n_nodes: int, preferred: int | None = None) -> int:
    """Return the start of a free range of two ports per node: `preferred` if possible, else a random one."""
    n_ports = 2 * n_nodes
    rng = random.Random()
    candidates = (rng.randrange(PORTS_FROM, PORTS_BELOW - n_ports, 2) for _ in range(100))
    for first in candidates if preferred is None else (preferred, *candidates):
        with suppress(AddressInUse), _bind_ports(first, n_ports):
            return first
    raise AddressInUse(f"Every tried range of {n_ports} ports on 127.0.0.1")


@contextmanager
def _bind_ports(first: int, n_ports: int) -> Generator[None]:
    """Hold consecutive loopback ports within the context, or raise AddressInUse."""
    with ExitStack() as sockets:
        for port in range(first, first + n_ports):
            sock = sockets.enter_context(socket.socket())
            # Like the daemon, treat ports in TIME_WAIT as free.
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                sock.bind(("127.0.0.1", port))
            except OSError:
                raise AddressInUse(f"127.0.0.1:{port}") from None
        yield


def _check_free(address: str) -> None:
    """Raise AddressInUse if the address's port cannot be bound on loopback."""
    port = int(address.rpartition(":")[2])
    with _bind_ports(port, 1):
        pass


def stop_on_stdin_eof() -> None:
    """Block until standard input closes, then stop this process. The daemon runs this in a thread."""
    with suppress(OSError):
        while os.read(0, 4096):
            pass
    os.kill(os.getpid(), signal.SIGINT)  # Skip the handover: the parent of all the daemons is gone.


@contextmanager
def _creation_lock(directory: Path) -> Generator[None]:
    """Raise StoreLocked if another process is creating a cluster in `directory`."""
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            raise StoreLocked(str(directory), 0) from error
        except OSError:
            pass  # Some network file systems cannot lock a directory.
        yield
    finally:
        os.close(descriptor)


def _remove_cluster_files(directory: Path) -> None:
    """Delete the cluster's own files and directories, leaving other entries in place."""
    for name in filter(_CLUSTER_FILE.fullmatch, list_names(directory)):
        path = directory / name
        shutil.rmtree(path) if path.is_dir() else path.unlink()
