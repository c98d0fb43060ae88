"""The load that clients have put on a node in each minute of the last hour. This module does no I/O.

The first calls of a minute are all measured, and then ever fewer, each standing for those that were skipped.
A busy node thus pays for one call in a hundred.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from blockstore.codec import messages as m
from blockstore.errors import BlockStoreError
from blockstore.runtime.interfaces import Buffer, Clock, IncomingCall, Message

MINUTES: Final = 60
SAMPLES_PER_STEP: Final = 8
INTERVAL_MAX: Final = 97
"""A prime, so that a short cycle of calls cannot always present the same one."""

_DATA_REQUESTS: Final = frozenset({
    m.Put, m.Delete, m.WriteMany, m.ChangeKeys, m.RetireNames, m.JoinKeys, m.ChangeVersions, m.Lookup,
    m.LookupMany, m.ListKeys, m.ListVersions, m.FindVersions, m.ReadFragments, m.AppendFragment, m.StageSlice,
})  # fmt: skip
"""Other requests are few, or wait for an event."""


@dataclass(slots=True)
class _Minute:
    n_samples: int = 0
    n_requests: int = 0
    received_bytes: int = 0
    sent_bytes: int = 0
    seconds: float = 0.0


class _MeasuredCall:
    def __init__(self, call: IncomingCall, minute: _Minute, weight: int, clock: Clock) -> None:
        self.peer, self.message, self.payload, self.deadline = (
            call.peer,
            call.message,
            call.payload,
            call.deadline,
        )
        self._call, self._minute, self._weight, self._clock = call, minute, weight, clock
        self._began = clock.now()
        minute.received_bytes += weight * len(call.payload)

    def respond(
        self, message: Message, payload: Sequence[Buffer] = (), on_sent: Callable[[], None] | None = None
    ) -> None:
        self._finish(sum(memoryview(buffer).nbytes for buffer in payload))
        self._call.respond(message, payload, on_sent)

    def fail(self, error: BlockStoreError) -> None:
        self._finish(0)
        self._call.fail(error)

    def _finish(self, n_bytes: int) -> None:
        weight, self._weight = self._weight, 0
        self._minute.n_requests += weight
        self._minute.sent_bytes += weight * n_bytes
        self._minute.seconds += weight * (self._clock.now() - self._began)


class LoadHistory:
    def __init__(self, clock: Clock) -> None:
        self.countdown = 1
        """The node decrements this for each call, and passes the call to `measure` at zero."""
        self._clock, self._interval = clock, 1
        self._minutes: dict[int, _Minute] = {}

    def measure(self, call: IncomingCall) -> IncomingCall:
        """Return the call to dispatch."""
        number = int(self._clock.wall() // 60)
        if (minute := self._minutes.get(number)) is None:
            self._minutes = {
                each: kept for each, kept in self._minutes.items() if 0 < number - each <= MINUTES
            }
            minute = self._minutes[number] = _Minute()
        weight, minute.n_samples = self._interval, minute.n_samples + 1
        self.countdown = self._interval = min(INTERVAL_MAX, 1 + minute.n_samples // SAMPLES_PER_STEP)
        request = call.message.op if isinstance(call.message, m.VolumeCall) else call.message
        if call.peer.role == "node" or type(request) not in _DATA_REQUESTS:
            return call
        return _MeasuredCall(call, minute, weight, self._clock)

    def report(self) -> tuple[m.LoadMinute, ...]:
        return tuple(
            m.LoadMinute(number, each.n_requests, each.received_bytes, each.sent_bytes, each.seconds)
            for number, each in self._minutes.items()
            if each.n_requests
        )
