"""Three TLS nodes and their clients, on separate simulated hosts so that all traffic uses TCP."""

from __future__ import annotations

import json
import select
import subprocess
import sys
import time
from collections.abc import Generator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path

from benchmarks.flow import modeled_disk, worker
from blockstore.daemon.local_cluster import LocalCluster, LocalNode
from blockstore.ids import NodeId
from blockstore_cli.dev import wait_until_settled
from chaos.network import PORT, NamespaceNetwork, address

NODE_HOSTS, CLIENT_HOSTS = (1, 2, 3), (4, 5, 6)
START_SECONDS_MAX = 60.0


@dataclass(frozen=True, slots=True)
class TimedOperation:
    task: str
    version: int
    kind: str
    name: str
    start: float
    end: float
    error: str


@contextmanager
def running_cluster(
    directory: Path, network: NamespaceNetwork, sources: Sequence[Sequence[str]], *, models_disks: bool
) -> Generator[LocalCluster]:
    """Start the nodes, each with the command prefix of its source, and kill them after the block."""
    cluster = LocalCluster(directory, "tls", [])
    with ExitStack() as stack:
        for host, source in zip(NODE_HOSTS, sources, strict=True):
            wrapper, disk = (*network.wrapper(host), *source), directory / f"disk-{host}"
            node = LocalNode(NodeId(host), directory / f"node-{host}", f"{address(host)}:{PORT}", wrapper)
            command = [*wrapper, sys.executable, "-m", "blockstore_cli.main", "cluster"]
            if cluster.nodes:
                command += ["join", "--store", f"tcp://{cluster.nodes[0].address}", "--credentials"]
            else:
                command += ["init", "--name", "flow", "--credentials-out"]
            command += [str(cluster.credentials), str(node.directory), "--listen", node.address]
            command += ["--zone", f"zone-{host}", "--disk", str(disk)]
            disk.mkdir()
            result = subprocess.run(command, capture_output=True, text=True, check=False)
            if result.returncode:
                raise OSError(f"Could not create node {host}: {result.stderr.strip()}")
            if models_disks:
                node.wrapper += (sys.executable, modeled_disk.__file__, str(disk))
            cluster.nodes.append(node)
            stack.callback(node.kill)
            node.spawn()
            cluster.nodes[0].wait_ready()
        for node in cluster.nodes:
            node.wait_ready()
        wait_until_settled(cluster)
        yield cluster


class WorkerProcess:
    """The handle of a client process, which is killed when `stack` closes."""

    def __init__(self, stack: ExitStack, wrapper: Sequence[str], job: worker.WorkerJob) -> None:
        self._history = Path(job.history)
        self._log = self._history.with_suffix(".log")
        command = [*wrapper, sys.executable, worker.__file__, json.dumps(asdict(job))]
        with self._log.open("ab") as log:
            self._process = stack.enter_context(
                subprocess.Popen(
                    command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, bufsize=0
                )
            )
        stack.callback(self._process.kill)

    def start_phase(self, n_rounds: int, seconds: float) -> None:
        assert self._process.stdin is not None
        self._history.write_text("")
        self._process.stdin.write(json.dumps([n_rounds, seconds]).encode() + b"\n")

    def wait_idle(self, deadline: float) -> None:
        """Wait for the end of the phase, or kill the worker at the deadline."""
        assert self._process.stdout is not None
        if not select.select([self._process.stdout], [], [], max(0.0, deadline - time.monotonic()))[0]:
            self._process.kill()
            self._process.wait()
        elif not self._process.stdout.readline():
            raise OSError(f"A client exited:\n{self._log.read_text()[-2000:]}")

    def read_operations(self) -> list[TimedOperation]:
        """Return the operations of the last phase. Unfinished ones have failed, and end now."""
        lines = self._history.read_text().splitlines()
        records = (TimedOperation(**{"end": time.monotonic(), **json.loads(line)}) for line in lines)
        return list({(record.task, record.version): record for record in records}.values())
