"""The node plugin's side of the connection to the mounter."""

from __future__ import annotations

import itertools
import os
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from blockstore.backoff import Backoff
from blockstore.errors import ProtocolViolation
from blockstore.gateway.csi.errors import CsiError, StatusCode
from blockstore.gateway.csi.exchange import ExchangeMessage, Release, Reply, Serve, StagedMount, Synced
from blockstore.gateway.csi.exchange_driver import SOCKET_NAME, DescriptorExchange, HeldMount
from blockstore.gateway.fuse.takeover.kernel import has_ended
from blockstore.portability import short_path

CONNECT_SECONDS: Final = 10.0
REPLY_SECONDS: Final = 45.0
"""Staging waits for up to two replies, and the kubelet abandons a call after two minutes."""


class MounterLink(DescriptorExchange):
    """Holds the plugin's descriptors. Requests raise UNAVAILABLE if the mounter is absent or too slow."""

    def __init__(self, state_directory: Path) -> None:
        super().__init__(is_plugin=True)
        self._socket_path = state_directory / SOCKET_NAME
        self._request_ids = itertools.count(1)
        self._replies: dict[int, Reply | None] = {}

    def start(self) -> None:
        """Connect to the mounter, and reconnect for as long as this process lives."""
        threading.Thread(target=self._stay_connected, name="mounter-link", daemon=True).start()

    def find_live_mounts(self) -> dict[int, StagedMount]:
        """Return the mounts that can still be served, by device. Every other mount of the driver is dead.

        Only the mounter can confirm that a descriptor no longer exists, so this waits for the connection.
        """
        with self._changed:
            self._wait_until_synced()
            return {
                mount.device: mount for mount, descriptor in self._held.values() if not has_ended(descriptor)
            }

    def serve(self, mount: StagedMount, descriptor: int) -> None:
        """Keep a copy of the descriptor, send one to the mounter, and wait until a server answers on it."""
        with self._changed:
            self._wait_until_synced()
            self._held[mount.mount_id] = HeldMount(mount, os.dup(descriptor))
            self._send(mount, descriptor)
            self._request(lambda request_id: Serve(request_id, mount.mount_id))

    def release(self, staging_path: str) -> None:
        """Wait until the servers of an unmounted staging path have stored what they can, and exited."""
        with self._changed:
            self._wait_until_synced()
            self._request(lambda request_id: Release(request_id, staging_path))

    def _wait_until_synced(self) -> None:
        if not self._changed.wait_for(lambda: self._is_synced, CONNECT_SECONDS):
            raise CsiError(StatusCode.UNAVAILABLE, "The mounter of this node is not running. Check its pod.")

    def _request(self, build: Callable[[int], ExchangeMessage]) -> None:
        request_id, peer = next(self._request_ids), self._peer
        self._replies[request_id] = None
        self._send(build(request_id))
        self._changed.wait_for(lambda: self._replies[request_id] or self._peer is not peer, REPLY_SECONDS)
        reply = self._replies.pop(request_id)
        if reply is None:
            reason = "is still waiting for the store" if self._peer is peer else "has exited"
            raise CsiError(StatusCode.UNAVAILABLE, f"The mounter {reason}. Try again.")
        if reply.status:
            raise CsiError(StatusCode(reply.status), reply.message)

    def _handle(self, message: ExchangeMessage) -> None:
        if not isinstance(message, Reply | StagedMount | Synced):
            raise ProtocolViolation(f"The mounter sent the unexpected message {message}.")
        if isinstance(message, Reply) and message.request_id in self._replies:
            self._replies[message.request_id] = message

    def _stay_connected(self) -> None:
        backoff = Backoff(0.02, 0.5)
        while not self._may_leave:
            with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as peer, suppress(OSError):
                with short_path(str(self._socket_path)) as path:
                    peer.connect(path)
                self._converse(peer)
            time.sleep(backoff.next())
