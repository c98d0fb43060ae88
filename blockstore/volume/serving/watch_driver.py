"""Long polling for key changes, which `watch.py` records, and for their confirmation (`cache_leases.py`).

Responses are sent in the event loop iteration after a change, so one response covers an entire journal batch.
An idle watcher costs one message every `WATCH_SECONDS_MAX`.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial

import trio

from blockstore.codec.files.journal_record import ChangeRecord, JournalRecord, RoleRecord
from blockstore.codec.files.run_file import Result
from blockstore.codec.messages import (
    FIRST_VISIBLE_KEY,
    AwaitCaches,
    CachesState,
    Failed,
    UnconfirmedWrite,
    VolumeCall,
    Watch,
    WatchResponse,
    WriteResponse,
)
from blockstore.errors import BlockStoreError, InvalidRequest
from blockstore.ids import SessionId
from blockstore.runtime.interfaces import Clock, IncomingCall
from blockstore.volume.journal.owner import OwnerCore
from blockstore.volume.journal.state import CHANGES, VolumeState, keys_of
from blockstore.volume.serving.cache_leases import CacheLeases
from blockstore.volume.serving.submitter import send_result
from blockstore.volume.serving.watch import KeyChangeLog

WATCH_SECONDS_MAX = 0.4
"""Must stay below half a second, after which clients resend a request."""


class WatchDriver:
    def __init__(self, clock: Clock, check_lease: Callable[[], None], caches: CacheLeases) -> None:
        """Create the handler. `check_lease()` raises an error if there may be a newer owner."""
        self._clock, self._check_lease, self._caches = clock, check_lease, caches
        self._change_log: KeyChangeLog | None = None
        self._waiting: list[tuple[float, IncomingCall, int, SessionId]] = []
        """The deadline, the call, the last seen sequence and the session of each waiting watch."""
        self._awaiting: list[tuple[float, IncomingCall, int, SessionId]] = []
        """The same for each `AwaitCaches`."""
        self._wakeup = trio.Event()

    @property
    def has_calls(self) -> bool:
        return bool(self._waiting)

    def take(self, call: IncomingCall, op: Watch, core: OwnerCore) -> None:
        """Answer a watch with the known changes, or queue it until a change or its timeout."""
        if not 0 <= op.seconds <= WATCH_SECONDS_MAX:
            raise InvalidRequest(f"The watch timeout must be between 0 and {WATCH_SECONDS_MAX} s.")
        if self._change_log is None:
            self._change_log = KeyChangeLog(core.state.changed)
            core.on_applied = partial(self._note, core.state)
        changes = self._change_log.since(op.since)
        assert isinstance(call.message, VolumeCall)
        seconds, watcher = op.seconds, call.message.request.session
        if op.confirmed is not None:
            self._caches.renew(watcher, op.confirmed, self._change_log.sequence, self._clock.now(), seconds)
            if self._awaiting:
                self._wakeup.set()
        if changes is not None:
            seconds = min(seconds, self._change_log.delay_seconds(changes, op.since, watcher))
        if not seconds:
            call.respond(changes or WatchResponse(op.since))
            return
        self._waiting.append((self._clock.now() + seconds, call, op.since, watcher))
        self._wakeup.set()

    def send_result(self, call: IncomingCall, author: SessionId, result: Result | BlockStoreError) -> None:
        """Answer a change that retires names, and say so if its author must wait for other caches."""
        if isinstance(result, WriteResponse) and (
            self._caches.find_stale_until(result.sequence, author) > self._clock.now()
        ):
            result = UnconfirmedWrite(result.sequence)
        send_result(call, result)

    def await_caches(self, call: IncomingCall, op: AwaitCaches, state: VolumeState) -> None:
        """Answer when the other caches reflect a change, or after `WATCH_SECONDS_MAX`."""
        assert isinstance(call.message, VolumeCall)
        sequence = op.sequence or (state.changed if self._change_log is None else self._change_log.sequence)
        deadline = self._clock.now() + WATCH_SECONDS_MAX
        self._awaiting.append((deadline, call, sequence, call.message.request.session))
        self._wakeup.set()

    def _note(self, state: VolumeState, sequence: int, record: JournalRecord, result: Result | None) -> None:
        """Log the visible keys that a record changed and wake the waiting watches."""
        if self._change_log is None or isinstance(result, Failed):
            return
        if isinstance(record, RoleRecord):
            if state.changed > self._change_log.sequence or record.step == "follow":
                self._change_log = KeyChangeLog(state.changed)  # Publishing may have changed any key.
                self._wakeup.set()
        elif isinstance(record, CHANGES) and state.changed == sequence:
            keys = (
                [each.key for each in record.mutations]
                if isinstance(record, ChangeRecord)
                else keys_of(record)
            )
            visible_keys = [key for key in keys if key >= FIRST_VISIBLE_KEY]
            if not visible_keys:
                return
            self._change_log.note(sequence, visible_keys, record.request.session)
            if self._waiting:
                self._wakeup.set()
        elif state.changed == sequence:  # The owner has merged a span.
            self._change_log.note(sequence, [key for key in keys_of(record) if key >= FIRST_VISIBLE_KEY])
            self._wakeup.set()

    async def run(self) -> None:
        """Answer waiting watches as changes arrive or timeouts expire, until cancelled."""
        while True:
            self._wakeup = trio.Event()
            self._respond()
            wake_at = min((self._respond_to_authors(), *(until for until, *_ in self._waiting)))
            with trio.move_on_after(max(0.0, wake_at - self._clock.now())):
                await self._wakeup.wait()

    def _respond_to_authors(self) -> float:
        """Answer the `AwaitCaches` that are due, and return when the next one will be.

        This needs no owner's lease, because a successor's reports include the change.
        """
        awaiting, self._awaiting, now, wake_at = self._awaiting, [], self._clock.now(), math.inf
        for deadline, call, sequence, author in awaiting:
            stale_until = self._caches.find_stale_until(sequence, author)
            if now < min(deadline, stale_until):
                self._awaiting.append((deadline, call, sequence, author))
                wake_at = min(wake_at, deadline, stale_until)
            else:
                call.respond(CachesState(sequence, is_confirmed=now >= stale_until))
        return wake_at

    def _respond(self) -> None:
        """Answer the watches that have timed out or have changes that cannot wait."""
        waiting, self._waiting, now = self._waiting, [], self._clock.now()
        change_log = self._change_log
        for deadline, call, since, watcher in waiting:
            until, changes = deadline, None
            if change_log is not None and (changes := change_log.since(since)) is not None:
                until = min(deadline, now + change_log.delay_seconds(changes, since, watcher))
            if now < until:
                self._waiting.append((until, call, since, watcher))
                continue
            try:
                self._check_lease()
                call.respond(changes or WatchResponse(since))
            except BlockStoreError as error:
                call.fail(error)

    def abandon_all(self) -> list[IncomingCall]:
        """Abandon and return the waiting calls when the owner stops."""
        waiting, self._waiting, self._awaiting = self._waiting + self._awaiting, [], []
        return [call for _, call, *_ in waiting]
