"""A fork server that starts test daemons quickly.

Tests start hundreds of daemons, and imports cost each half a second of CPU. Forked daemons have their own
session, signal handlers and files. A daemon with a wrapper command (for a network namespace or another
environment) is started normally.
"""

from __future__ import annotations

import gc
import json
import os
import select
import signal
import socket
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import IO, Any

from tests.support.system_calls import pidfd_open, pidfd_send_signal

REQUEST_BYTES_MAX = 1 << 20


class ForkedDaemon:
    """The part of `Popen` that `LocalNode` needs.

    The fork server is the parent, so the exit code is always 0.
    """

    def __init__(self, pid: int, stdin: IO[bytes], stdout: IO[bytes]) -> None:
        self.pid, self.stdin, self.stdout = pid, stdin, stdout
        self.returncode: int | None = None
        self._file: int | None = None
        with suppress(ProcessLookupError):  # already exited
            self._file = pidfd_open(pid)
        if self._file is None:
            self.returncode = 0

    def poll(self) -> int | None:
        with suppress(subprocess.TimeoutExpired):
            self.wait(0)
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        if self._file is not None:
            poll = select.poll()
            poll.register(self._file, select.POLLIN)
            if not poll.poll(None if timeout is None else timeout * 1000):
                raise subprocess.TimeoutExpired("node start", timeout or 0.0)
            os.close(self._file)
            self._file, self.returncode = None, 0
        return 0

    def send_signal(self, signal_number: int) -> None:
        if self.poll() is None and self._file is not None:
            with suppress(ProcessLookupError):
                pidfd_send_signal(self._file, signal_number)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


class DaemonForkServer:
    """A replacement for the `subprocess` module in `local_cluster.py`."""

    PIPE, TimeoutExpired = subprocess.PIPE, subprocess.TimeoutExpired

    def __init__(self) -> None:
        self._request_socket: socket.socket | None = None
        self._server_process: subprocess.Popen[bytes] | None = None
        self._mounts = ""  # the fork server's mount namespace

    def Popen(
        self, command: Sequence[str], *, env: Mapping[str, str], stderr: IO[bytes], **options: Any
    ) -> Any:
        if list(command[:3]) != [sys.executable, "-m", "blockstore_cli.main"]:
            return subprocess.Popen(command, env=env, stderr=stderr, **options)
        mounts = os.readlink("/proc/thread-self/ns/mnt")
        # Daemons must see what the test has mounted.
        if self._request_socket is None or mounts != self._mounts:
            self.close()
            self._mounts = mounts
            self._request_socket, server_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            with server_end:
                self._server_process = subprocess.Popen(
                    [sys.executable, "-m", "tests.support.forked_daemons"], stdin=server_end, env=env
                )
        their_in, our_in = os.pipe()
        our_out, their_out = os.pipe()
        request = json.dumps([list(command[3:]), dict(env), os.getcwd()])
        try:
            socket.send_fds(self._request_socket, [request.encode()], [their_in, their_out, stderr.fileno()])
        finally:
            os.close(their_in)
            os.close(their_out)
        pid = int(self._request_socket.recv(64))
        return ForkedDaemon(pid, open(our_in, "wb", 0), open(our_out, "rb", 0))

    def close(self) -> None:
        if self._request_socket is not None and self._server_process is not None:
            self._request_socket.shutdown(socket.SHUT_RDWR)  # a leftover fork may also hold the socket
            self._request_socket.close()
            self._server_process.wait()


def _reap_children(*_: object) -> None:
    """Wait for the ended daemons. Ignoring SIGCHLD would discard their CPU time."""
    with suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass


def main() -> None:
    """Fork a daemon for each request until the requesting process disconnects."""
    import blockstore_cli.cluster.node
    import blockstore_cli.main
    from blockstore.codec.frame import BusWire, FrameWire

    for wire in (FrameWire, BusWire):
        wire()  # the first instance inspects all message types
    request_socket = socket.socket(fileno=os.dup(0))
    signal.signal(signal.SIGCHLD, _reap_children)
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    gc.freeze()
    while True:
        request, files, _, _ = socket.recv_fds(request_socket, REQUEST_BYTES_MAX, 3)
        if not request:
            return
        pid = os.fork()
        if not pid:
            break
        for file in files:
            os.close(file)
        request_socket.send(b"%d" % pid)
    request_socket.close()
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    os.setsid()
    for number, file in enumerate(files):
        os.dup2(file, number)
        os.close(file)
    arguments, environment, directory = json.loads(request)
    os.chdir(directory)
    os.environ.clear()
    os.environ.update(environment)
    sys.argv = ["blockstore", *arguments]
    blockstore_cli.main.main()


if __name__ == "__main__":
    main()
