"""`blockstore s3 serve` processes and their connection settings."""

from __future__ import annotations

import json
import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from blockstore.daemon.local_cluster import LocalCluster, find_free_ports
from tests.support.system_calls import pidfd_open, pidfd_send_signal

LIMIT_SECONDS = 240
"""Timeout for each wait. The machine may be very busy."""
COMMAND = (sys.executable, "-m", "blockstore_cli.main")
REGION = "us-east-1"


@dataclass(frozen=True)
class GatewayEndpoint:
    """The port and credentials of a local S3 server."""

    port: int
    key: str
    secret: str
    authority: Path | None = None
    """With TLS: the certificate to trust."""

    @property
    def host(self) -> str:
        return f"127.0.0.1:{self.port}"

    @property
    def endpoint(self) -> str:
        return f"{'https' if self.authority else 'http'}://{self.host}"


class ServedStore:
    """A store with an access key that may write."""

    def __init__(self, store: LocalCluster | Path, logs: Path, key: str = "tester") -> None:
        self.logs = logs
        if isinstance(store, Path):
            self._options = ["--store", str(store)]
            self.command("bucket", "create", "first")  # creates the store
        else:
            self._options = ["--store", store.location]
            self._options += ["--credentials", str(store.credentials)] if store.credentials else []
        output = self.command("credential", "create", key, "--role", "write", "--s3", "--json")
        self.key, self.secret = key, json.loads(output)["secret"]

    def words(self, *arguments: str) -> list[str]:
        return [*COMMAND, *arguments, *self._options]

    def command(self, *arguments: str) -> str:
        done = subprocess.run(
            self.words(*arguments), capture_output=True, text=True, timeout=LIMIT_SECONDS, check=False
        )
        assert not done.returncode, done.stderr
        return done.stdout


class S3GatewayProcess:
    """An S3 gateway process, used as a context manager.

    It keeps its port across restarts. A traceback in its log fails the test.
    """

    def __init__(
        self,
        served: ServedStore,
        *options: str,
        authority: Path | None = None,
        program: Sequence[str] = COMMAND,
    ) -> None:
        self.server = GatewayEndpoint(find_free_ports(1), served.key, served.secret, authority)
        self.log = served.logs / f"gateway-{self.server.port}.log"
        words = served.words("s3", "serve", "--listen", self.server.host, "--json", *options)
        self._words = [*program, *words[len(COMMAND) :]]

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self.kill()
        log_text = self.log.read_text(errors="replace")
        sys.stderr.write(log_text[-10_000:])
        assert kind or "Traceback" not in log_text

    def start(self) -> None:
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                self._words, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=log
            )
        try:
            is_ready = select.select([self.process.stdout], [], [], LIMIT_SECONDS)[0]
            line = self.process.stdout.readline() if is_ready else b""
            assert line, self.log.read_text()
            assert json.loads(line)["endpoint"] == self.server.endpoint
        except BaseException:
            self.kill()
            raise

    def kill(self) -> None:
        """Kill all of the gateway's processes and wait until they have exited."""
        with watching(self.family() if self.process.poll() is None else []) as files:
            kill_all(files)
            wait_for_exits(files)
        self.process.wait(LIMIT_SECONDS)
        self.process.stdout.close()

    def restart(self) -> None:
        self.kill()
        self.start()

    def family(self) -> list[int]:
        """Return the PIDs of the gateway and all its descendants."""
        parents = {}
        for path in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                parents[int(path.name)] = int(read_stat_fields(int(path.name))[1])
        pids = [self.process.pid]
        for pid in pids:
            pids += [child for child, parent in parents.items() if parent == pid]
        return pids


def read_stat_fields(pid: int) -> list[str]:
    """Return the fields of /proc/PID/stat from the third on."""
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()


def cpu_seconds(pid: int) -> float:
    """Return the process's user and system CPU time over all threads."""
    return time.clock_gettime(~pid << 3 | 2)  # the clock that clock_getcpuclockid(3) names on Linux


def peak_memory_mb(pid: int) -> float:
    return int(Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")[2].split()[0]) * 1024 / 1e6


@contextmanager
def watching(pids: list[int]) -> Iterator[list[int]]:
    """Yield a pidfd for each process, which is safe against PID reuse."""
    files = []
    try:
        for pid in pids:
            with suppress(ProcessLookupError):
                files.append(pidfd_open(pid))
        yield files
    finally:
        for file in files:
            os.close(file)


def kill_all(files: list[int]) -> None:
    for file in files:
        with suppress(ProcessLookupError):
            pidfd_send_signal(file, signal.SIGKILL)


def wait_for_exits(files: list[int]) -> None:
    for file in files:
        poll = select.poll()
        poll.register(file, select.POLLIN)
        assert poll.poll(LIMIT_SECONDS * 1000), "a process did not exit"
