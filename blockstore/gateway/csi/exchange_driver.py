"""The connection over which the node plugin and the mounter share their `/dev/fuse` descriptors.

The kernel ends a mount when its last descriptor is closed. Both processes therefore hold every descriptor:

- When they connect, the plugin sends all that it holds, and then the mounter does.
- A process that is asked to terminate exits only after its peer has promised to keep the descriptors. If both
  want to exit, the plugin goes first and the mounter waits for the next plugin.

Messages arrive in order, so a promise covers every descriptor that was sent before the request for it.
"""

from __future__ import annotations

import logging
import os
import socket
import struct
import threading
from abc import ABC, abstractmethod
from contextlib import suppress
from typing import Final, NamedTuple

from blockstore.errors import ProtocolViolation
from blockstore.gateway.csi.exchange import (
    MESSAGE_BYTES_MAX,
    Drop,
    ExchangeMessage,
    Leave,
    MayLeave,
    StagedMount,
    Synced,
    decode_exchange_message,
    encode_exchange_message,
)
from blockstore.gateway.fuse.takeover.kernel import has_ended

SOCKET_NAME: Final = "mounter.sock"
_SEND_TIMEOUT: Final = struct.pack("ll", 5, 0)

log = logging.getLogger("blockstore.csi")


class HeldMount(NamedTuple):
    mount: StagedMount
    descriptor: int


class DescriptorExchange(ABC):
    """One side of the connection. `_changed` guards all state, and is released while waiting."""

    def __init__(self, *, is_plugin: bool) -> None:
        self._is_plugin = is_plugin
        self._changed = threading.Condition()
        self._held: dict[str, HeldMount] = {}
        self._peer: socket.socket | None = None
        self._is_synced = False
        self._is_leaving = False
        self._may_leave = False

    def leave(self) -> None:
        """Wait until this process can exit without ending a mount."""
        with self._changed:
            self._is_leaving = True
            if self._is_synced:
                self._send(Leave())
            if not self._changed.wait_for(self._can_exit, 1):
                log.warning(
                    "exit_delayed why='the other process must take over the mounts of this node first'"
                )
                self._changed.wait_for(self._can_exit)
            self._may_leave = True

    def _can_exit(self) -> bool:
        return self._may_leave or all(has_ended(held.descriptor) for held in self._held.values())

    @abstractmethod
    def _handle(self, message: ExchangeMessage) -> None:
        """React to a message from the peer, with `_changed` held. A new mount is already in `_held`."""

    def _converse(self, peer: socket.socket) -> None:
        """Exchange descriptors and handle messages until the connection ends."""
        peer.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, _SEND_TIMEOUT)
        try:
            with self._changed:
                self._peer = peer
                if self._is_plugin:
                    self._send_all()
            while self._receive(peer):
                pass
        except (OSError, ProtocolViolation) as error:
            log.warning("peer_connection_failed why=%r", str(error))
        finally:
            with self._changed:
                self._peer, self._is_synced = None, False
                self._changed.notify_all()

    def _receive(self, peer: socket.socket) -> bool:
        """Handle one message. Return False if the connection is over."""
        packet, descriptors, flags, _ = socket.recv_fds(peer, MESSAGE_BYTES_MAX, 1)
        try:
            if not packet:
                return False
            message = decode_exchange_message(packet)
            is_truncated = flags & (socket.MSG_TRUNC | socket.MSG_CTRUNC)
            if is_truncated or len(descriptors) != isinstance(message, StagedMount):
                raise ProtocolViolation("A descriptor is missing or unexpected.").with_remedy(
                    "Check the limit on open files."
                )
            with self._changed:
                if self._may_leave:  # An exiting process makes no promises.
                    return False
                if not isinstance(message, StagedMount):
                    self._dispatch(message)
                elif message.mount_id not in self._held:
                    os.set_inheritable(descriptors[0], False)
                    self._held[message.mount_id] = HeldMount(message, descriptors.pop())
                    self._handle(message)
                self._changed.notify_all()
            return True
        finally:
            for descriptor in descriptors:
                os.close(descriptor)

    def _dispatch(self, message: ExchangeMessage) -> None:
        match message:
            case Synced():
                if not self._is_plugin:
                    self._send_all()
                self._is_synced = True
                log.info("peer_connected mounts=%d", len(self._held))
                if self._is_leaving:
                    self._send(Leave())
                self._handle(message)
            case Leave():
                if not (self._is_plugin and self._is_leaving):
                    self._send(MayLeave())
            case MayLeave():
                self._may_leave = self._is_leaving
            case Drop(mount_id) if self._is_plugin:
                self._close(mount_id)
            case _:
                self._handle(message)

    def _send_all(self) -> None:
        for mount, descriptor in self._held.values():
            self._send(mount, descriptor)
        self._send(Synced())

    def _send(self, message: ExchangeMessage, *descriptors: int) -> None:
        """Send a message if there is a peer. A failure ends the connection, so no message is skipped."""
        if self._peer is None:
            return
        try:
            socket.send_fds(self._peer, [encode_exchange_message(message)], descriptors)
        except OSError:
            with suppress(OSError):
                self._peer.shutdown(socket.SHUT_RDWR)

    def _close(self, mount_id: str) -> None:
        if held := self._held.pop(mount_id, None):
            os.close(held.descriptor)
            self._changed.notify_all()
