"""Blocked ports and wrong MTUs, which drop some of a machine's traffic and pass the rest."""

from __future__ import annotations

import msgspec

from blockstore.codec.messages import Diagnosis, ProbeNode
from blockstore.config import STALL_SECONDS_MAX
from blockstore.runtime.interfaces import Message
from blockstore.runtime.net.real_bus import UNACKNOWLEDGED_MS_MAX

PACKET_BYTES_MAX = 1_400
BUS_STALL_SECONDS = UNACKNOWLEDGED_MS_MAX / 1000
ANY = "*"


def _matches(links: set[tuple[str, str]], source: str, target: str) -> bool:
    if not links or source == target:
        return False
    return not links.isdisjoint([(source, target), (ANY, target), (source, ANY)])


class PacketFilter:
    """Sets of (source, target) machine names, either of which may be `ANY`. It draws no random numbers."""

    def __init__(self) -> None:
        self.blocked_data_ports: set[tuple[str, str]] = set()
        self.blocked_bus_ports: set[tuple[str, str]] = set()
        self.small_mtus: set[tuple[str, str]] = set()
        self._stuck_until: dict[tuple[str, str, str], float] = {}

    @property
    def is_active(self) -> bool:
        return bool(self.blocked_data_ports or self.blocked_bus_ports or self.small_mtus)

    def passes_connection(self, source: str, target: str) -> bool:
        return not _matches(self.blocked_data_ports, source, target)

    def passes_rpc(
        self,
        source: str,
        target: str,
        message: Message,
        payload_bytes: int,
        is_request: bool,
        now: float,
        is_bulk: bool = False,
    ) -> bool:
        if is_request and not self.passes_connection(source, target):
            return False
        if not _matches(self.small_mtus, source, target):
            return True
        if isinstance(message, ProbeNode | Diagnosis):  # Repeated probes have their own connection.
            return payload_bytes <= PACKET_BYTES_MAX
        n_bytes = payload_bytes + len(msgspec.msgpack.encode(message, enc_hook=str))
        stream = "bulk " * is_bulk + ("requests" if is_request else "responses")
        return self._passes_stream((source, target, stream), n_bytes, now)

    def passes_bus(self, source: str, target: str, n_bytes: int, now: float) -> bool:
        if _matches(self.blocked_bus_ports, source, target):
            return False
        is_narrow = _matches(self.small_mtus, source, target)
        return not is_narrow or self._passes_stream((source, target, "bus"), n_bytes, now)

    def _passes_stream(self, stream: tuple[str, str, str], n_bytes: int, now: float) -> bool:
        """Drop a large message, and everything behind it until TCP gives up the connection."""
        if now < self._stuck_until.get(stream, 0.0):
            return False
        if n_bytes > PACKET_BYTES_MAX:
            self._stuck_until[stream] = now + (BUS_STALL_SECONDS if stream[2] == "bus" else STALL_SECONDS_MAX)
        return n_bytes <= PACKET_BYTES_MAX
