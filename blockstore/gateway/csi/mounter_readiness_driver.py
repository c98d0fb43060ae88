"""The mounter's readiness: its first contact with the store, and the socket that the kubelet's probe reads.

A mounter that cannot use the store keeps running, because it is the second holder of the node's mounts.
"""

from __future__ import annotations

import logging
import socket
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from blockstore.backoff import Backoff
from blockstore.errors import BlockStoreError

READY_SOCKET_NAME: Final = "ready.sock"
"""Each connection receives one packet, which is `READY` or the reason why the mounter is not ready."""
READY: Final = "ready"

log = logging.getLogger("blockstore.csi")


class Readiness:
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
