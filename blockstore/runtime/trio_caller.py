"""The `Caller` implementation for trio."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

import outcome
import trio

from blockstore.errors import BlockStoreError
from blockstore.runtime.deadlines import Attempt, CallDeadline
from blockstore.runtime.interfaces import Address, Buffer, Clock, Message, Network, RpcResponse


class TrioCaller:
    __slots__ = ("clock", "network")

    def __init__(self, network: Network, clock: Clock) -> None:
        self.network = network
        self.clock = clock

    def now(self) -> float:
        return self.clock.now()

    async def call(
        self, address: Address, message: Message, payload: Sequence[Buffer], deadline: CallDeadline
    ) -> RpcResponse:
        """Send a request to `address` and wait for its response."""
        return await self.network.channel(address).call(message, payload, deadline)

    def call_group(self) -> TrioCallGroup:
        """Create an empty group of concurrent calls."""
        return TrioCallGroup(self.network, self.clock)

    def new_notifier(self) -> TrioNotifier:
        return TrioNotifier(self.clock)

    async def sleep(self, seconds: float) -> None:
        """Sleep on the store's clock, or only yield if `seconds` is not positive."""
        if seconds > 0:
            await self.clock.sleep_until(self.clock.now() + seconds)
        else:
            await trio.lowlevel.checkpoint()

    def shield(self, seconds: float) -> AbstractContextManager[object]:
        """Return a scope that blocks outer cancellation and expires after `seconds`."""
        return trio.CancelScope(shield=True, deadline=trio.current_time() + seconds)


class TrioNotifier:
    __slots__ = ("_clock", "_event")

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._event = trio.Event()

    def notify(self) -> None:
        """Wake all waiters and let later waits return immediately."""
        self._event.set()

    async def wait(self, until: float) -> None:
        """Wait for the notification or until the time `until`."""
        if until == math.inf:
            await self._event.wait()
            return
        with trio.move_on_after(max(0.0, until - self._clock.now())):
            await self._event.wait()


class TrioCallGroup:
    """A `CallGroup` for use by one trio task."""

    __slots__ = ("_clock", "_completed", "_generation", "_last_deadline", "_n_in_flight", "_network", "_task")

    def __init__(self, network: Network, clock: Clock) -> None:
        self._network = network
        self._clock = clock
        self._completed: deque[tuple[object, RpcResponse | BlockStoreError]] = deque()
        self._n_in_flight = 0
        self._generation = 0
        self._last_deadline = 0.0
        self._task: trio.lowlevel.Task | None = None

    @trio.lowlevel.enable_ki_protection
    def start(
        self,
        tag: object,
        address: Address,
        message: Message,
        payload: Sequence[Buffer],
        deadline: CallDeadline,
    ) -> None:
        """Post a request whose outcome `next` will return with `tag`."""
        self._n_in_flight += 1
        if isinstance(deadline, Attempt):
            self._last_deadline = math.inf
        elif deadline > self._last_deadline:
            self._last_deadline = deadline
        on_answer = partial(self._on_response, self._generation, tag)
        self._network.channel(address).post(message, payload, deadline, on_answer)

    async def next(self, until: float) -> tuple[Any, RpcResponse | BlockStoreError] | None:
        """Return the next (tag, outcome), or None at `until` or if no call is in flight."""
        completed = self._completed
        if not completed:
            if not self._n_in_flight:
                return None
            if until >= self._last_deadline:
                await self._park()  # every call completes by its own deadline, so no timer is needed
            else:
                # `until` is on the store's clock and trio's timers use their own, so pass a duration.
                with trio.move_on_after(max(0.0, until - self._clock.now())):
                    await self._park()
                if not completed:
                    return None
        return completed.popleft()

    def abandon(self) -> None:
        """Forget all outstanding calls and release their unread responses."""
        self._generation += 1
        self._n_in_flight = 0
        completed, self._completed = self._completed, deque()
        for _, answer in completed:
            if isinstance(answer, RpcResponse):
                answer.payload.release()

    def _on_response(self, generation: int, tag: object, answer: RpcResponse | BlockStoreError) -> None:
        """Queue an outcome for `next`, or release it if the call was abandoned."""
        if generation != self._generation:
            if isinstance(answer, RpcResponse):
                answer.payload.release()
            return
        self._n_in_flight -= 1
        self._completed.append((tag, answer))
        task, self._task = self._task, None
        if task is not None:
            trio.lowlevel.reschedule(task, outcome.Value(None))

    @trio.lowlevel.enable_ki_protection
    async def _park(self) -> None:
        """Suspend the current task until a call completes."""

        def abort(_: object) -> trio.lowlevel.Abort:
            self._task = None
            return trio.lowlevel.Abort.SUCCEEDED

        self._task = trio.lowlevel.current_task()
        await trio.lowlevel.wait_task_rescheduled(abort)
