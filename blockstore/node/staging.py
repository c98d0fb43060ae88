"""The appends of one fragment whose payloads arrive in slices from several senders. This module is pure.

Appends leave in the order in which the client requested them, each once every byte of it has arrived.
Buffers are not initialized, so slices must not overlap.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from typing import Final, NamedTuple

from blockstore.codec.messages import AppendFragment
from blockstore.errors import BlockStoreError, ForwardingFailed, InvalidRequest
from blockstore.runtime.interfaces import IncomingCall, Payload

SLICES_PER_APPEND_MAX: Final = 64
STAGED_APPENDS_MAX: Final = 256


class PartialPayload:
    __slots__ = ("_slices", "missing_bytes", "payload")

    def __init__(self, payload: Payload) -> None:
        self.payload = payload
        self.missing_bytes = len(payload)
        self._slices: list[tuple[int, int]] = []

    def add(self, start: int, data: memoryview) -> None:
        """Copy a slice into the payload, unless it is a repetition."""
        end = start + data.nbytes
        if (start, end) in self._slices:
            return
        if (
            not 0 <= start < end <= len(self.payload)
            or len(self._slices) >= SLICES_PER_APPEND_MAX
            or any(start < other_end and other_start < end for other_start, other_end in self._slices)
        ):
            raise InvalidRequest("Invalid request from the client: the slices do not partition the append.")
        self._slices.append((start, end))
        self.payload.view[start:end] = data
        self.missing_bytes -= data.nbytes


class WaitingAppend(NamedTuple):
    call: IncomingCall
    append: AppendFragment


class StagedFragment:
    """The payloads and the requests that have arrived for a fragment."""

    def __init__(self, now: float) -> None:
        self.payloads: dict[int, PartialPayload] = {}
        """By the offset of their append."""
        self.waiting = deque[WaitingAppend]()
        self.started_end = 0
        """The appends below this offset have been passed to the disk."""
        self.held_bytes = 0
        """The bytes of the payloads here and at the disk."""
        self.active_at = now
        self.has_failed = False

    def check_room(self) -> None:
        if self.has_failed:
            raise ForwardingFailed("an earlier forwarded append to this chunk has failed")
        if max(len(self.payloads), len(self.waiting)) >= STAGED_APPENDS_MAX:
            raise ForwardingFailed("too many appends to this chunk wait for their slices")

    def is_requested(self, offset: int) -> bool:
        """Return True if the append at this offset, or a later one, has been requested."""
        return offset < self.started_end or (bool(self.waiting) and offset <= self.waiting[-1].append.offset)

    def take_ready(self) -> Iterator[tuple[WaitingAppend, Payload]]:
        while self.waiting and not self.payloads[offset := self.waiting[0].append.offset].missing_bytes:
            payload = self.payloads.pop(offset).payload
            self.started_end = offset + len(payload)
            yield self.waiting.popleft(), payload

    def fail(self, error: BlockStoreError) -> None:
        """Fail the waiting appends and all later ones, which could only follow a gap."""
        self.has_failed = True
        while self.waiting:
            self.waiting.popleft().call.fail(error)
        while self.payloads:
            self.payloads.popitem()[1].payload.release()
