"""The mounter, which serves the mounts that the node plugin creates. It needs no privileges.

Its state directory holds the sockets, a lock, the snapshots' `indexes`, and `mounts/MOUNT_ID` for each
mount's servers. The mounter never accesses a mount point, and deletes a mount's directory only when no
descriptor of that mount can be served again.
"""

from __future__ import annotations

import json
import logging
import math
import os
import shutil
import socket
import struct
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

from blockstore import errors
from blockstore.backoff import Backoff
from blockstore.errors import BlockStoreError, InvalidRequest, ProtocolViolation, StoreLocked
from blockstore.gateway.csi.errors import CsiError, StatusCode, status_of
from blockstore.gateway.csi.exchange import (
    MOUNT_ID,
    Drop,
    ExchangeMessage,
    Release,
    Reply,
    Serve,
    StagedMount,
    Synced,
)
from blockstore.gateway.csi.exchange_driver import SOCKET_NAME, DescriptorExchange, HeldMount
from blockstore.gateway.fuse.takeover.kernel import has_ended
from blockstore.gateway.fuse.takeover.supervisor import ServerSupervisor, SupervisionEnd
from blockstore.portability import short_path
from blockstore.runtime.disk.directory_lock import DirectoryLock

UNMOUNT_SECONDS: Final = 5.0
"""How long the kernel may keep an unstaged mount, for example because another container has a copy of it."""
_PEER_CREDENTIALS: Final = struct.Struct("iII")

log = logging.getLogger("blockstore.csi")


_LINE_BYTES_MAX: Final = 4096


READY_SOCKET_NAME: Final = "ready.sock"
"""Each connection receives one packet, which is `READY` or the reason why the mounter is not ready."""
READY: Final = "ready"


class Readiness:
    """The mounter's readiness: its first contact with the store, and the socket for the kubelet's probe.

    A mounter that cannot use the store keeps running, because it is the second holder of the node's mounts.
    """

    def __init__(self, check_store: Callable[[], None], find_mount_problem: Callable[[], str | None]) -> None:
        self._check_store, self._find_mount_problem = check_store, find_mount_problem
        self._store_problem: str | None = "The store has not responded yet."

    def wait_for_store(self) -> None:
        """Return when the store has accepted the credential."""
        backoff = Backoff(0.5, 10.0)
        while self._store_problem:
            try:
                self._check_store()
            except BlockStoreError as error:
                self._store_problem = f"The mounter cannot use the store. {error}"
                log.error("store_unusable why=%r", str(error))
                time.sleep(backoff.next())
            else:
                self._store_problem = None

    def answer_probes(self, listener: socket.socket) -> None:
        """Answer every connection, for as long as this process lives."""
        while True:
            with listener.accept()[0] as probe, suppress(OSError):
                answer = self._store_problem or self._find_mount_problem() or READY
                probe.send(answer.encode(errors="replace"))


class VolumeServers:
    """The server processes of one staged volume: their command line, log messages and failures."""

    def __init__(
        self,
        held: HeldMount,
        state_directory: Path,
        store_options: Sequence[str],
        *,
        index_directory: Path,
        is_in_use: bool,
        on_ready: Callable[[], None],
    ) -> None:
        """Prepare to serve a mount. Unless it `is_in_use`, a first server that cannot start ends it.

        Later failures are retried without a time limit, because pods cannot mount a volume again.
        """
        self.mount, self.descriptor = held
        self._on_ready = on_ready
        self._reported: CsiError | None = None
        self._log_reader, self._log_writer = os.pipe()
        snapshot_options = [f"--at={self.mount.snapshot}", "--by-name", f"--index={index_directory}"]
        arguments = [
            *store_options, "--json", "--allow-other", f"--export={state_directory}",
            *["--alone"] * self.mount.is_alone,
            *snapshot_options * bool(self.mount.snapshot),
            "--", self.mount.tree, self.mount.staging_path,
        ]  # fmt: skip
        self._supervisor = ServerSupervisor(
            self.descriptor, state_directory, arguments, on_ready=self._note_ready,
            retries_first_start=is_in_use, give_up_seconds=math.inf, stderr=self._log_writer,
        )  # fmt: skip

    def run(self) -> tuple[SupervisionEnd, CsiError | None]:
        """Keep a server running. Return why that has ended, and the error of the last server."""
        relay = threading.Thread(target=self._relay_log, daemon=True)
        relay.start()
        try:
            end, exit_code = self._supervisor.run()
        finally:
            os.close(self._log_writer)
            relay.join()
        if not exit_code:
            return end, None
        return end, self._reported or CsiError(
            StatusCode.UNAVAILABLE, f"The volume's server exited with status {exit_code}."
        )

    def find_problem(self) -> str | None:
        """Return why the users of the mount are waiting for a server, if they are."""
        if not self._supervisor.is_interrupted:
            return None
        return f"The volume {self.mount.volume_id} has no server. {self._reported or 'One is starting.'}"

    def stop(self) -> None:
        """Make the server store everything and exit, and start no other."""
        self._supervisor.stop()

    def _note_ready(self, _line: str) -> None:
        log.info("server_started volume=%s mount=%s", self.mount.volume_id, self.mount.mount_id)
        self._reported = None
        self._on_ready()

    def _relay_log(self) -> None:
        """Log the servers' messages with the volume's ID, and keep the last error that one exited with."""
        with open(self._log_reader, "rb") as stream:
            while line := stream.readline(_LINE_BYTES_MAX).decode(errors="replace"):
                error = _find_error(line)
                self._reported = error or self._reported
                log.warning(
                    "server_message volume=%s text=%r", self.mount.volume_id, str(error or line.strip())
                )


def _find_error(line: str) -> CsiError | None:
    """Return the error that a line describes, if the line is an error report of `blockstore --json`."""
    try:
        report = json.loads(line)
        error, message = getattr(errors, report["error"])(), report["message"]
    except ValueError, TypeError, KeyError, AttributeError:
        return None
    return CsiError(status_of(error), message)


@dataclass(slots=True)
class _SupervisedMount:
    servers: VolumeServers
    has_served: bool = False
    serve_request: int | None = None
    release_request: int | None = None
    """Only the latest request has a caller, because the plugin makes one call per path at a time."""
    release_timer: threading.Timer | None = None


class Mounter(DescriptorExchange):
    def __init__(self, state_directory: Path, store_options: Sequence[str]) -> None:
        """`store_options` are the options of the `blockstore` command that select the store."""
        super().__init__(is_plugin=False)
        self._directory = state_directory.absolute()
        self._store_options = store_options
        self._supervised: dict[str, _SupervisedMount] = {}
        self._is_stopping = False
        self._knows_all_mounts = False
        self._lock: DirectoryLock | None = None

    def lock(self) -> None:
        """Wait until the previous mounter and all its servers have exited."""
        self._directory.mkdir(mode=0o700, exist_ok=True)
        if self._directory.stat().st_mode & 0o022:
            raise InvalidRequest(f"Other users can write to {self._directory}. Run `chmod go-w` on it.")
        self._lock = _wait_for_lock(self._directory)
        (self._directory / "mounts").mkdir(mode=0o700, exist_ok=True)
        for mount_id in self._list_state():
            _wait_for_lock(self._directory / "mounts" / mount_id).release()

    def start(self, check_store: Callable[[], None]) -> None:
        """Listen for the plugin and for readiness probes. Call `lock` first."""
        readiness = Readiness(check_store, self._find_problem)
        targets: dict[str, Callable[[], None]] = {
            "plugin-link": partial(self._accept, self._listen(SOCKET_NAME)),
            "probes": partial(readiness.answer_probes, self._listen(READY_SOCKET_NAME)),
            "store-check": readiness.wait_for_store,
        }
        for name, target in targets.items():
            threading.Thread(target=target, name=name, daemon=True).start()

    def _listen(self, name: str) -> socket.socket:
        path = self._directory / name
        if path.is_socket():
            path.unlink()
        listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with short_path(str(path)) as address:
            listener.bind(address)
        path.chmod(0o600)  # No process can connect before `listen`.
        listener.listen()
        return listener

    def _find_problem(self) -> str | None:
        """Return why some mount of the node may be without a server."""
        with self._changed:
            if self._is_stopping:
                return "The mounter is stopping."
            if not self._knows_all_mounts:
                return "The node plugin has not connected yet."
            problems = (supervised.servers.find_problem() for supervised in self._supervised.values())
            return next(filter(None, problems), None)

    def hand_over(self) -> None:
        """Stop all servers concurrently, and return when the plugin keeps the descriptors for a successor."""
        with self._changed:
            self._is_stopping = True
            for supervised in self._supervised.values():
                supervised.servers.stop()
            self._changed.wait_for(lambda: not self._supervised)
        self.leave()

    def _accept(self, listener: socket.socket) -> None:
        while not self._may_leave:
            with listener.accept()[0] as peer:
                credentials = peer.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER_CREDENTIALS.size)
                if _PEER_CREDENTIALS.unpack(credentials)[1] in (0, os.geteuid()):
                    self._converse(peer)
            with self._changed:  # The next plugin numbers its requests from the start.
                for supervised in self._supervised.values():
                    supervised.serve_request = supervised.release_request = None

    def _handle(self, message: ExchangeMessage) -> None:
        match message:
            case StagedMount(mount_id):
                if not self._is_stopping:
                    self._supervise(mount_id)
            case Synced():
                self._knows_all_mounts = True
                for mount_id in self._list_state():
                    if mount_id not in self._held:
                        self._delete_state(mount_id)
            case Serve(request_id) | Release(request_id) if self._is_stopping:
                self._reply(
                    request_id, CsiError(StatusCode.UNAVAILABLE, "The mounter is stopping. Try again.")
                )
            case Serve(request_id, mount_id):
                self._serve(request_id, mount_id)
            case Release(request_id, staging_path):
                self._release(request_id, staging_path)
            case _:
                raise ProtocolViolation(f"The plugin sent the unexpected message {message}.")

    def _supervise(self, mount_id: str) -> None:
        is_in_use = not self._is_synced  # A new mount arrives only after the exchange.
        servers = VolumeServers(
            self._held[mount_id], self._directory / "mounts" / mount_id, self._store_options,
            index_directory=self._directory / "indexes", is_in_use=is_in_use,
            on_ready=partial(self._note_ready, mount_id),
        )  # fmt: skip
        supervised = self._supervised[mount_id] = _SupervisedMount(servers)
        threading.Thread(target=self._run, args=(supervised,), name=mount_id, daemon=True).start()

    def _run(self, supervised: _SupervisedMount) -> None:
        mount = supervised.servers.mount
        end, failure = supervised.servers.run()
        if end is SupervisionEnd.GAVE_UP:
            log.error("mount_abandoned volume=%s why=%r", mount.volume_id, str(failure))
        elif failure and supervised.has_served and not mount.snapshot:
            log.error("writes_may_be_lost volume=%s why=%r", mount.volume_id, str(failure))
        with self._changed:
            del self._supervised[mount.mount_id]
            if supervised.release_timer is not None:
                supervised.release_timer.cancel()
            if end is not SupervisionEnd.STOPPED or supervised.release_timer is not None:
                self._close(mount.mount_id)
                self._send(Drop(mount.mount_id))
                self._delete_state(mount.mount_id)
                log.info("mount_ended volume=%s mount=%s", mount.volume_id, mount.mount_id)
            if supervised.serve_request is not None:
                self._reply(supervised.serve_request, failure or _has_ended_error())
            if supervised.release_request is not None and not self._find_at(mount.staging_path):
                self._reply(supervised.release_request, None)
            self._changed.notify_all()

    def _serve(self, request_id: int, mount_id: str) -> None:
        supervised = self._supervised.get(mount_id)
        if supervised is None:
            self._reply(request_id, _has_ended_error())
        elif supervised.has_served:
            self._reply(request_id, None)
        else:
            supervised.serve_request = request_id

    def _note_ready(self, mount_id: str) -> None:
        with self._changed:
            supervised = self._supervised[mount_id]
            supervised.has_served = True
            if supervised.serve_request is not None:
                self._reply(supervised.serve_request, None)
                supervised.serve_request = None

    def _release(self, request_id: int, staging_path: str) -> None:
        mounts = self._find_at(staging_path)
        if not mounts:
            self._reply(request_id, None)
        for supervised in mounts:
            supervised.release_request = request_id
            if supervised.release_timer is None:
                supervised.release_timer = threading.Timer(UNMOUNT_SECONDS, self._force_release, [supervised])
                supervised.release_timer.daemon = True
                supervised.release_timer.start()

    def _force_release(self, supervised: _SupervisedMount) -> None:
        servers = supervised.servers
        with self._changed:
            if servers.mount.mount_id in self._supervised and not has_ended(servers.descriptor):
                log.warning("unstaged_mount_in_use volume=%s", servers.mount.volume_id)
                servers.stop()

    def _find_at(self, staging_path: str) -> list[_SupervisedMount]:
        return [
            supervised
            for supervised in self._supervised.values()
            if supervised.servers.mount.staging_path == staging_path
        ]

    def _reply(self, request_id: int, failure: CsiError | None) -> None:
        self._send(
            Reply(request_id, int(failure.code), str(failure)) if failure else Reply(request_id, 0, "")
        )

    def _list_state(self) -> list[str]:
        return [name for name in os.listdir(self._directory / "mounts") if MOUNT_ID.fullmatch(name)]

    def _delete_state(self, mount_id: str) -> None:
        try:
            shutil.rmtree(self._directory / "mounts" / mount_id)
        except FileNotFoundError:
            pass
        except OSError as error:
            log.warning("state_not_deleted mount=%s why=%r", mount_id, str(error))


def _has_ended_error() -> CsiError:
    return CsiError(StatusCode.UNAVAILABLE, "The mount ended before it was served. Try again.")


def _wait_for_lock(directory: Path) -> DirectoryLock:
    is_logged = False
    while True:
        try:
            return DirectoryLock.take(directory)
        except StoreLocked:
            if not is_logged:
                log.warning("start_delayed directory=%r why='another process still uses it'", str(directory))
            is_logged = True
            time.sleep(0.05)
