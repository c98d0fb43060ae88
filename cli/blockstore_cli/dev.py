"""The `blockstore dev` command, which runs a local development cluster."""

from __future__ import annotations

import signal
import time
from collections.abc import Generator, Sequence, Set
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from types import FrameType

import click

import blockstore
from blockstore.api.opening import check_memory
from blockstore.daemon.local_cluster import DEFAULT_PORT, READY_SECONDS_MAX, LocalCluster, find_free_ports
from blockstore.daemon.setup import setup
from blockstore.daemon.setup.machine_name import read_machine_name
from blockstore.daemon.setup.node_directory import NodeDirectory
from blockstore.errors import AddressInUse, BlockStoreError, InvalidRequest, Unavailable
from blockstore_cli.cluster.disk_key import encryption_options, read_master_keys
from blockstore_cli.output import print_notice, print_result
from blockstore_cli.quantities import MEMORY_SIZE
from blockstore_cli.settings import LocalCommand, example
from blockstore_cli.temporary import temporary_folder

SETTLE_SECONDS_MAX = 20.0
"""How long to wait for readiness after the last node starts. An election and a heartbeat take about 1 s."""


@click.command(cls=LocalCommand, epilog=example("blockstore dev --nodes 6 --dir ./cluster"))
@click.option("--nodes", "n_nodes", type=click.IntRange(1, 50), help="Number of nodes. Defaults to 3.")
@click.option(
    "--machines",
    "n_machines",
    type=click.IntRange(1, 50),
    help="Treat the nodes of a new cluster as running on this many machines. By default, each has its own.",
)
@click.option("--dir", "directory", type=click.Path(path_type=Path, file_okay=False),
              help=("Create the cluster in this directory and keep it, or restart the cluster that it "
"already contains."))  # fmt: skip
@click.option("--plain", is_flag=True, help="Disable TLS and authentication.")
@click.option("--port", type=click.IntRange(1024, 65000), help="First port to use. Each node uses two ports.")
@click.option(
    "--memory",
    type=MEMORY_SIZE,
    help="Memory budget of each node, at least 256M. By default, they share a quarter of the machine's.",
)
@encryption_options
def dev(
    n_nodes: int | None,
    n_machines: int | None,
    directory: Path | None,
    plain: bool,
    port: int | None,
    memory: int | None,
    encrypt: bool,
    recovery_key: Path | None,
) -> None:
    """Run a local development cluster.

    The nodes listen on loopback until you press Ctrl-C. Without --dir, all data is deleted when the cluster
    stops.
    """
    memory_bytes = check_memory(memory)
    signal.signal(signal.SIGTERM, _raise_interrupt)
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # `nohup` ignores SIGHUP.
        signal.signal(signal.SIGHUP, _handle_sighup)
    with ExitStack() as stack:
        if directory is None:
            directory = stack.enter_context(temporary_folder("blockstore-dev-"))
        if LocalCluster.exists(directory):
            master_keys = []
            _check_keys(LocalCluster.open(directory), encrypt, recovery_key)
        else:
            master_keys = read_master_keys(encrypt, recovery_key, [directory])
        cluster = stack.enter_context(
            _start_cluster(directory, n_nodes, n_machines, plain, port, memory_bytes, master_keys)
        )
        wait_until_settled(cluster)
        credentials = f" BLOCKSTORE_CREDENTIALS={cluster.credentials}" if cluster.credentials else ""
        print_result(
            cluster.describe(),
            f"Started {len(cluster.nodes)} nodes in {cluster.directory}. In another terminal, run:\n  "
            f"export BLOCKSTORE={cluster.location}{credentials}\nPress Ctrl-C to stop the cluster.",
        )
        with suppress(KeyboardInterrupt):
            _watch(cluster)
        print_notice("Stopping.")


def wait_until_settled(cluster: LocalCluster) -> None:
    """Wait until the control plane has a leader that considers every running node live.

    If all nodes are running, also wait until there are enough voters to survive the loss of any one node.

    Raises:
        Unavailable: The cluster was not ready within `SETTLE_SECONDS_MAX`.
    """
    deadline = time.monotonic() + SETTLE_SECONDS_MAX
    expected = {node.node for node in cluster.nodes if node.running}
    with blockstore.connect(
        cluster.location, credentials=cluster.credentials, timeout=SETTLE_SECONDS_MAX
    ) as store:
        while True:
            try:
                reason = _not_ready_reason(store.status(), expected)
            except BlockStoreError as error:
                if not error.retry:
                    raise
                reason = str(error)
            if not reason:
                return
            if time.monotonic() > deadline:
                raise Unavailable(f"The cluster was not ready within {SETTLE_SECONDS_MAX:.0f} s: {reason}.")
            time.sleep(0.05)


def _not_ready_reason(status: blockstore.Status, expected: Set[int]) -> str:
    """Return the reason why the cluster is not ready, or "" if it is ready."""
    if not status.leader:
        return "no leader has been elected"
    live = {node.node for node in status.nodes if node.live}
    if not expected <= live:
        offline = ", ".join(map(str, sorted(expected - live)))
        return f"node {offline} is offline" if len(expected - live) == 1 else f"nodes {offline} are offline"
    if len(live) == len(status.nodes) and any(check.code == "no-voter-to-spare" for check in status.facts):
        return "the control plane has too few voters"
    return ""


def _check_keys(cluster: LocalCluster, encrypt: bool, recovery_key: Path | None) -> None:
    """Refuse a key that does not open an existing cluster, and options that would have no effect."""
    if recovery_key is not None:
        raise InvalidRequest(f"{cluster.directory} already holds a cluster. Omit --recovery-key.")
    source = None
    for node in cluster.nodes:
        directory = NodeDirectory(node.directory, source)
        if directory.exists() and directory.unlock(directory.read()) is None and encrypt:
            raise InvalidRequest(f"{cluster.directory} already holds an unencrypted cluster. Omit --encrypt.")
        source = directory.key_source


@contextmanager
def _start_cluster(
    directory: Path,
    n_nodes: int | None,
    n_machines: int | None,
    plain: bool,
    port: int | None,
    memory_bytes: int | None,
    master_keys: Sequence[bytes],
) -> Generator[LocalCluster]:
    """Start the cluster in `directory`, creating it if necessary.

    Raises:
        InvalidRequest: The options conflict with the size, security or ports of an existing cluster.
    """
    if not LocalCluster.exists(directory):
        security: setup.Security = "plain" if plain else "tls"
        n_nodes = n_nodes or max(3, n_machines or 0)
        first = port or find_free_ports(n_nodes, preferred=DEFAULT_PORT)
        with LocalCluster.create(
            directory,
            n_nodes,
            security=security,
            first_port=first,
            memory_bytes=memory_bytes,
            n_machines=n_machines,
            master_keys=master_keys,
        ) as cluster:
            yield cluster
        return
    with LocalCluster.open(directory) as cluster:
        if n_nodes not in {None, len(cluster.nodes)}:
            raise InvalidRequest(
                f"{directory} already holds a cluster of {len(cluster.nodes)} nodes. Omit --nodes."
            )
        machines = {read_machine_name(NodeDirectory(node.directory)) or node.node for node in cluster.nodes}
        if n_machines not in {None, len(machines)}:
            raise InvalidRequest(
                f"{directory} already holds a cluster of {len(machines)} machines. Omit --machines."
            )
        if plain and cluster.security != "plain":
            raise InvalidRequest(f"{directory} already holds a cluster that uses TLS. Omit --plain.")
        first = int(cluster.nodes[0].address.rpartition(":")[2])
        if port not in {None, first}:
            raise InvalidRequest(
                f"{directory} already holds a cluster whose first port is {first}. Omit --port."
            )
        for node in cluster.nodes:
            node.memory_bytes = memory_bytes
        try:
            cluster.spawn()
        except AddressInUse as error:
            error.next_step = (
                f"If this cluster is already running, use it with `export BLOCKSTORE={cluster.location}`. "
                "Otherwise stop the process that uses the port, because the cluster's ports cannot be "
                "changed."
            )
            raise
        _drop_removed_nodes(cluster)  # Their peers reject them, so they would never be ready.
        cluster.wait_ready()
        yield cluster


def _drop_removed_nodes(cluster: LocalCluster) -> None:
    """Stop and drop the nodes that still have a directory but were removed from the cluster."""
    deadline = time.monotonic() + READY_SECONDS_MAX + SETTLE_SECONDS_MAX
    leader = None
    while leader is None and time.monotonic() < deadline and all(node.running for node in cluster.nodes):
        with (
            suppress(Unavailable),
            blockstore.connect(cluster.location, credentials=cluster.credentials, timeout=1.0) as store,
        ):
            leader_id = store.status(timeout=5.0).leader
            leader = next((node for node in cluster.nodes if node.node == leader_id), None)
        time.sleep(0.05)
    if leader is None:
        return  # `wait_ready` or `wait_until_settled` reports the problem.
    with blockstore.connect(f"tcp://{leader.address}", credentials=cluster.credentials) as store:
        members = {node.node for node in store.status().nodes}
    for node in [candidate for candidate in cluster.nodes if candidate.node not in members]:
        print_notice(f"Skipping node {node.node}, which was removed from the cluster.")
        node.stop()
        cluster.nodes.remove(node)


def _raise_interrupt(signum: int, frame: FrameType | None) -> None:
    """Handle a signal by raising KeyboardInterrupt."""
    raise KeyboardInterrupt


def _handle_sighup(signum: int, frame: FrameType | None) -> None:
    """Treat SIGHUP as Ctrl-C, and ignore repeats so that they cannot interrupt the shutdown."""
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    raise KeyboardInterrupt


def _watch(cluster: LocalCluster) -> None:
    """Report each node that exits, once, until interrupted. The other nodes keep running."""
    reported: set[int] = set()
    while True:
        for node in cluster.nodes:
            if not node.running and node.node not in reported:
                reported.add(node.node)
                print_notice(f"Node {node.node} exited. Last lines of {node.log}:\n{node.log_tail()}")
        time.sleep(0.5)
