"""The loop that keeps a server process running on a mounted `/dev/fuse` descriptor."""

from __future__ import annotations

import logging
import select
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Sequence
from enum import Enum
from pathlib import Path
from typing import NamedTuple

from blockstore.gateway.fuse.takeover.kernel import has_ended
from blockstore.gateway.fuse.takeover.restarts import FINISH_SIGNAL, GIVE_UP_SECONDS, RestartPolicy
from blockstore.gateway.fuse.takeover.state_dir import LOG_NAME

log = logging.getLogger("blockstore.fuse")


class SupervisionEnd(Enum):
    UNMOUNTED = "the tree was unmounted or `finish` was called, and a server has cleaned up"
    STOPPED = "`stop` was called, and the descriptor is ready for another supervisor"
    FIRST_START_FAILED = "the first server exited before it was ready"
    GAVE_UP = "no server can start; callers hang until every copy of the descriptor is closed"


class SupervisionResult(NamedTuple):
    end: SupervisionEnd
    exit_code: int  # of the last server; negative for a signal


def find_installed_python(prefix: Path = Path(sys.prefix)) -> str:
    """Return the interpreter that runs the newest installed code.

    The Debian package keeps each build in its own directory, and points the link `current` at the newest.
    """
    current = prefix.parent.parent / "current"
    if prefix.parent.name == "builds" and (current / "bin" / "python").exists():
        return str(current.resolve() / "bin" / "python")
    return sys.executable


class ServerSupervisor:
    """Runs one server after another. `run` blocks, and the other methods may be called from any thread."""

    def __init__(
        self,
        file: int,
        state_dir: Path,
        arguments: Sequence[str],
        *,
        on_ready: Callable[[str], None] = lambda line: None,
        retries_first_start: bool = False,
        give_up_seconds: float = GIVE_UP_SECONDS,
        stderr: int | None = None,
    ) -> None:
        """Create a supervisor. The caller keeps owning `file`.

        Args:
            file: The mounted descriptor.
            state_dir: The directory that `arguments` pass to `--export`.
            arguments: The arguments of `blockstore mount`, such as `TREE DIR --export STATE_DIR`.
            on_ready: Called with the line that each server prints when it serves.
            retries_first_start: Treat the first server like later ones, because the mount is already in use.
            give_up_seconds: How long to retry errors that an operator can correct. It may be infinite.
            stderr: The descriptor for the messages of all servers, instead of this process's.
        """
        self._stderr, self._give_up_seconds = stderr, give_up_seconds
        self._file, self._state_dir, self._arguments = file, state_dir, arguments
        self._on_ready, self._is_established = on_ready, retries_first_start
        self._stopping = threading.Event()
        self._mutex = threading.RLock()  # signal handlers may call `stop`
        self._process: subprocess.Popen[bytes] | None = None
        self._serving: subprocess.Popen[bytes] | None = None  # until it is told to finish
        self._is_finishing = False

    @property
    def is_interrupted(self) -> bool:
        """Whether the mount may have callers, but no server answers them."""
        process = self._serving
        return self._is_established and (process is None or process.returncode is not None)

    def hand_over(self) -> None:
        """Replace the current server with one that runs the newest installed code."""
        with self._mutex:
            if self._process is not None:
                self._process.terminate()

    def stop(self) -> None:
        """Make the current server hand over, and `run` return without starting another."""
        self._stopping.set()
        self.hand_over()

    def finish(self) -> None:
        """Make a server store everything and release the tree, although the connection has not ended."""
        self._is_finishing = True
        with self._mutex:
            process, self._serving = self._serving, None
        if process is not None:
            process.send_signal(FINISH_SIGNAL)

    def run(self) -> SupervisionResult:
        """Keep a server running. If this process dies, its server hands over and exits."""
        policy = RestartPolicy(time.monotonic(), self._give_up_seconds)
        while True:
            exit_code, served_seconds = self._run_server(policy.deadline)
            is_unmounted = self._is_finishing or has_ended(self._file)
            if is_unmounted and not (self._state_dir / LOG_NAME).exists():
                return SupervisionResult(SupervisionEnd.UNMOUNTED, exit_code)
            if self._stopping.is_set():
                return SupervisionResult(SupervisionEnd.STOPPED, exit_code)
            if not self._is_established:
                return SupervisionResult(SupervisionEnd.FIRST_START_FAILED, exit_code)
            delay = policy.next_delay(time.monotonic(), exit_code, served_seconds, is_unmounted=is_unmounted)
            if delay is None:
                return SupervisionResult(SupervisionEnd.GAVE_UP, exit_code)
            if exit_code:
                log.warning("server_died state_dir=%r exit_code=%d", str(self._state_dir), exit_code)
            if self._stopping.wait(delay):
                return SupervisionResult(SupervisionEnd.STOPPED, exit_code)

    def _run_server(self, deadline: float) -> tuple[int, float | None]:
        """Run one server. Return its exit code, and how long it served if it became ready."""
        # Without -P, imports would search the working directory, which may contain the mount point.
        command = [find_installed_python(), "-P", "-m", "blockstore_cli.main", "mount", "--supervised"]
        try:
            process = subprocess.Popen(
                [*command, f"--fuse-fd={self._file}", *self._arguments], pass_fds=[self._file],
                stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=self._stderr, start_new_session=True,
            )  # fmt: skip
        except OSError as error:  # an upgrade may be replacing the interpreter
            log.warning("server_not_started error=%r", str(error))
            return 1, None
        with process:  # closing the pipes on an exception makes the server hand over
            with self._mutex:
                self._process = process
            if self._stopping.is_set():
                process.terminate()
            line, ready_at = self._wait_until_ready(process, deadline), time.monotonic()
            if line:
                self._is_established = True
                with self._mutex:
                    self._serving = process
                self._on_ready(line)
                if self._is_finishing:
                    self.finish()
            exit_code = process.wait()
        return exit_code, time.monotonic() - ready_at if line else None

    def _wait_until_ready(self, process: subprocess.Popen[bytes], deadline: float) -> str:
        """Return the server's first line, or "" if it has exited or was killed for being late."""
        assert process.stdout is not None
        poll = select.poll()
        poll.register(process.stdout, select.POLLIN)
        if not poll.poll(min(max(0.0, deadline - time.monotonic()), GIVE_UP_SECONDS) * 1000):
            process.kill()
            return ""
        return process.stdout.readline().decode(errors="replace").rstrip("\n")
