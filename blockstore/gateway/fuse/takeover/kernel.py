"""What a server asks of a `/dev/fuse` descriptor that other processes have served before it."""

from __future__ import annotations

import errno
import fcntl
import os
import select
import socket
import stat
import struct
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import trio

from blockstore.errors import InvalidRequest
from blockstore.gateway.fuse.protocol import OUT_HEADER

FUSE_DEVICE = os.makedev(10, 229)
NFSD_STATISTICS = Path("/proc/net/rpc/nfsd")
INTERRUPT_BIT = 1
"""Set in the unique ID of the INTERRUPT that concerns a request, and of the reply to it."""
_FLOCK = struct.Struct("hhqqi4x")  # type, whence, start, length, pid
_NOTIFIER_PROGRAM = """
import os, sys
while message := os.read(0, 8192):
    try:
        os.write(int(sys.argv[1]), message)
    except OSError:  # the kernel has nothing to invalidate
        pass
    os.write(0, b".")
"""


def check_descriptor(file: int) -> None:
    """Raise InvalidRequest unless `file` is a descriptor of `/dev/fuse`."""
    with suppress(OSError):
        status = os.fstat(file)
        if stat.S_ISCHR(status.st_mode) and status.st_rdev == FUSE_DEVICE:
            return
    raise InvalidRequest(f"File descriptor {file} is not an open /dev/fuse.")


def has_ended(file: int) -> bool:
    """Return True if the kernel has ended the connection."""
    poll = select.poll()
    poll.register(file, select.POLLERR)
    return bool(poll.poll(0))


def set_token(file: int, token: int) -> None:
    """Label a connection with a positive number.

    The label is a shared lock on the byte at that offset. It belongs to the open file description, so it
    passes to other processes with the descriptor and ends with the connection. Device numbers would not do,
    because the kernel reuses them.
    """
    fcntl.fcntl(file, fcntl.F_OFD_SETLK, _FLOCK.pack(fcntl.F_RDLCK, os.SEEK_SET, token, 1, 0))


def read_token(file: int) -> int:
    """Return the label of a connection, or 0 if it has none."""
    lines = Path(f"/proc/self/fdinfo/{file}").read_text().splitlines()
    return next((int(line.split()[-1]) for line in lines if "OFDLCK" in line), 0)


def is_nfs_server_running() -> bool:
    """Return True if the kernel's NFS server has threads."""
    try:
        lines = NFSD_STATISTICS.read_text().splitlines()
    except FileNotFoundError:  # the module is not loaded
        return False
    return any(line.startswith("th ") and line.split()[1] != "0" for line in lines)


def is_unanswered(file: int, unique: int) -> bool:
    """Return True if a request has been read and still waits for its reply.

    This sends an empty reply to an INTERRUPT of the request. The kernel ignores it, but first looks the
    request up.
    """
    try:
        os.write(file, OUT_HEADER.pack(OUT_HEADER.size, 0, unique | INTERRUPT_BIT))
    except OSError as error:
        if error.errno == errno.ENOENT or has_ended(file):
            return False
        raise
    return True


class NotifierProcess:
    """A child process that sends the notifications which the kernel may block.

    Such a notification waits uninterruptibly for requests to be answered. If a thread of the server sent it,
    a killed server could not exit and release its locks until its successor had started, and vice versa.
    """

    def __init__(self, file: int) -> None:
        self._file = file
        self._turn = trio.Lock()
        self._child: tuple[subprocess.Popen[bytes], socket.socket] | None = None
        self._is_suspended = False

    @property
    def is_busy(self) -> bool:
        return self._turn.locked()

    def suspend(self) -> None:
        """Make later notifications wait until they are cancelled, because requests are no longer read."""
        self._is_suspended = True

    async def send(self, parts: Sequence[bytes | memoryview]) -> None:
        """Send a notification and wait until the kernel has acted on it."""
        if self._is_suspended:
            await trio.sleep_forever()
        async with self._turn:
            while not await self._try_send(b"".join(parts)):  # noqa: ASYNC110 - the child was killed
                await trio.sleep(0.1)

    async def _try_send(self, message: bytes) -> bool:
        is_done = False
        try:
            with suppress(OSError):
                _, channel = self._child = self._child or self._start()
                channel.send(message)
                await trio.lowlevel.wait_readable(channel)
                is_done = bool(channel.recv(1))
        finally:
            if not is_done:  # a late acknowledgement must not be taken for the next one
                self.close()
        return is_done

    def _start(self) -> tuple[subprocess.Popen[bytes], socket.socket]:
        channel, other_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with other_end:
            process = subprocess.Popen(
                [sys.executable, "-I", "-S", "-c", _NOTIFIER_PROGRAM, str(self._file)], pass_fds=[self._file],
                stdin=other_end.fileno(), stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
            )  # fmt: skip
        return process, channel

    def close(self) -> None:
        """Let the child exit after its current notification."""
        if self._child is not None:
            (process, channel), self._child = self._child, None
            channel.close()
            with suppress(subprocess.TimeoutExpired):
                process.wait(0.1)
