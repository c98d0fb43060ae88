"""A mount with `--export` whose server processes a test can kill and replace."""

from __future__ import annotations

import os
import select
import signal
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from blockstore.gateway.fuse.mount_options import FORCED_FLAGS
from blockstore.gateway.fuse.mounting import mount, unmount
from tests.support.system_calls import pidfd_open, pidfd_send_signal

COMMAND = [sys.executable, "-m", "blockstore_cli.main"]
STEERED = "tests.support.mounts.steered_server"


def signal_and_wait(pid: int, number: int) -> None:
    """Signal a process that need not be a child, and wait until it has exited."""
    process = pidfd_open(pid)
    try:
        pidfd_send_signal(process, number)
        assert select.select([process], [], [], 60)[0], "the process did not exit"
    finally:
        os.close(process)


def errno_of(call: Callable[..., object], *arguments: object) -> int:
    """Return the errno with which a call fails, or 0."""
    try:
        call(*arguments)
    except OSError as error:
        return error.errno or -1
    return 0


class HeldMount:
    """A mount whose descriptor this process holds, so that the test decides when each server runs.

    While no server runs, starting a process would block if this process had files open in the mount: the
    child closes them, which is a request. A separate keeper process therefore starts the servers.
    """

    def __init__(self, store_path: str, tree: str, directory: Path, *options: str) -> None:
        self.path, self.state = directory / "mount", directory / "state"
        self.path.mkdir(parents=True, exist_ok=True)
        self.arguments = [
            "mount",
            tree,
            str(self.path),
            "--store",
            store_path,
            "--export",
            str(self.state),
            *options,
        ]
        file = mount(self.path, tree, FORCED_FLAGS, allow_other="--allow-other" in options)
        self._keeper = subprocess.Popen(
            [sys.executable, "-m", STEERED, str(file)],
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, pass_fds=[file], text=True,
        )  # fmt: skip
        os.close(file)
        self.pid = 0

    def _call_keeper(self, *words: str) -> int:
        assert self._keeper.stdin is not None
        assert self._keeper.stdout is not None
        print(*words, sep="\t", file=self._keeper.stdin, flush=True)
        return int(self._keeper.stdout.readline())

    def try_start(self, fault: str = "") -> int:
        """Start a server with a fault of `steered_server`. Return 0 once it serves, or its exit code."""
        self.pid = self._call_keeper("start", fault, *self.arguments)
        return 0 if self.pid else self.wait()

    def start(self, fault: str = "") -> None:
        assert self.try_start(fault) == 0

    def wait(self) -> int:
        """Wait until the server has exited, and return its exit code."""
        self.pid = 0
        return self._call_keeper("wait")

    def end(self, number: int) -> int:
        os.kill(self.pid, number)
        return self.wait()

    def crash(self, fault: str = "") -> None:
        self.end(signal.SIGKILL)
        self.start(fault)

    def hand_over(self, fault: str = "") -> None:
        assert self.end(signal.SIGTERM) == 0
        self.start(fault)

    def close(self) -> None:
        if self.pid:
            with suppress(ProcessLookupError):
                os.kill(self.pid, signal.SIGKILL)
        self._keeper.kill()
        self._keeper.communicate()
        with suppress(OSError):
            unmount(self.path, lazily=True)
