"""Processes of `blockstore nbd serve`, and of nbdkit for clients that do not reconnect."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Self
from urllib.parse import quote

from blockstore.daemon.local_cluster import LocalCluster
from tests.system.nbd.programs import LIMIT_SECONDS, attempt, next_line, running, wait_for


def command(cluster: LocalCluster, *words: object) -> list[object]:
    """Return the command line `blockstore WORDS` for this cluster."""
    store_options = ["--store", cluster.location, "--credentials", cluster.credentials]
    return [sys.executable, "-m", "blockstore_cli.main", *words, *store_options]


def uri_of(socket: Path, export: str = "") -> str:
    return f"nbd+unix:///{export}?socket={quote(str(socket))}"


class NbdGatewayProcess:
    """An NBD gateway process, used as a context manager. Its socket and state survive restarts.

    A traceback or failed request in its log fails the test, because nbdkit's retries would hide it.
    So does a takeover by another writer, unless `expects_takeover` is set.
    """

    def __init__(self, cluster: LocalCluster, directory: Path, *, expects_takeover: bool = False) -> None:
        self.state = directory / "state"
        self._alarms = ["Traceback", "request_failed", *([] if expects_takeover else ["taken_over"])]
        self.socket, self.log = directory / "nbd.sock", directory / "door.log"
        options = ["--socket", self.socket, "--state", self.state, "--json"]
        self._words = command(cluster, "nbd", "serve", *options)
        self._running = ExitStack()

    def __enter__(self) -> Self:
        try:
            self.start()
        except BaseException as error:
            self.__exit__(type(error))
            raise
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self.kill()
        log_text = self.log.read_text(errors="replace")
        sys.stderr.write(log_text[-10_000:])
        assert kind or not any(word in log_text for word in self._alarms)

    def uri(self, export: str = "") -> str:
        return uri_of(self.socket, export)

    def blockdev(self, node: str, export: str) -> dict[str, object]:
        """Return QEMU's `-blockdev` options for an export."""
        server = {"type": "unix", "path": str(self.socket)}
        return {
            "driver": "nbd",
            "node-name": node,
            "server": server,
            "export": export,
            "reconnect-delay": 3600,
        }

    def start(self) -> None:
        with self.log.open("ab") as log:
            started = running(*self._words, stdout=subprocess.PIPE, stderr=log, bufsize=0)
            self.process = self._running.enter_context(started)
        assert json.loads(next_line(self.process))["socket"] == str(self.socket)

    def forget(self, device: str) -> subprocess.CompletedProcess[str]:
        """Run `nbd forget` for this gateway."""
        words = ["nbd", "forget", device, "--state", self.state, "--yes"]
        return attempt(sys.executable, "-m", "blockstore_cli.main", *words)

    def kill(self) -> None:
        self._running.close()


@contextmanager
def retrying(door: NbdGatewayProcess, export: str) -> Iterator[str]:
    """Run an nbdkit proxy that reconnects to the gateway as needed, and yield its URI."""
    socket, ready = door.socket.with_name("kit.sock"), door.socket.with_name("kit.pid")
    own = ["--foreground", "--exit-with-parent", "--unix", socket, "--pidfile", ready, "--filter=retry"]
    retries = [f"retries={LIMIT_SECONDS}", "retry-delay=1", "retry-exponential=false"]
    with running("nbdkit", *own, "nbd", f"socket={door.socket}", f"export={export}", *retries) as nbdkit:
        wait_for(ready.exists, nbdkit)
        yield uri_of(socket)
