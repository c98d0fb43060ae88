"""The `Caller` for asyncio, which runs client code in the application's own tasks.

asyncio delivers a cancellation once, whereas a trio scope stays cancelled. Client code runs its cleanup
inside `shield`, which defers further cancellations until the block ends.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from types import TracebackType
from typing import Any, Protocol

from blockstore.errors import BlockStoreError, InvalidRequest
from blockstore.runtime.deadlines import Attempt, CallDeadline
from blockstore.runtime.interfaces import Address, Buffer, Message, OnResponse, RpcResponse

Outcome = RpcResponse | BlockStoreError


class PostFunction(Protocol):
    """A function that sends a request and calls `on_answer` once, in the loop, by about `deadline`."""

    def __call__(
        self,
        address: Address,
        message: Message,
        payload: Sequence[Buffer],
        deadline: CallDeadline,
        on_answer: OnResponse,
        /,
    ) -> None: ...


class AsyncioCaller:
    """A `Caller` bound to the asyncio loop in which it is created."""

    def __init__(self, post: PostFunction, now: Callable[[], float]) -> None:
        """Create a caller. `now` is the clock to which deadlines refer."""
        self.now = now
        self.loop = asyncio.get_running_loop()
        self._send = post
        self._shields: dict[asyncio.Task[Any] | None, _Shield] = {}

    async def call(
        self, address: Address, message: Message, payload: Sequence[Buffer], deadline: CallDeadline
    ) -> RpcResponse:
        """Send a request and return its response, or raise its error."""
        future: asyncio.Future[Outcome] = self.loop.create_future()

        def on_answer(outcome: Outcome) -> None:
            if future.done():  # the caller has stopped waiting
                release(outcome)
            else:
                future.set_result(outcome)

        self.post(address, message, payload, deadline, on_answer)
        try:
            outcome = await self.wait(future)
        except BaseException:
            if not future.cancel() and not future.cancelled():  # the response and the cancellation raced
                release(future.result())
            raise
        if isinstance(outcome, RpcResponse):
            return outcome
        raise outcome

    def call_group(self) -> AsyncioCallGroup:
        """Create an empty group of concurrent calls."""
        return AsyncioCallGroup(self)

    def new_notifier(self) -> AsyncioNotifier:
        return AsyncioNotifier(self)

    async def sleep(self, seconds: float) -> None:
        if seconds > 0:
            await self.wait_until(self.loop.create_future(), self.now() + seconds)
        else:
            await asyncio.sleep(0)

    def shield(self, seconds: float) -> _Shield:
        """Return a context that defers the task's cancellation for up to `seconds`."""
        return _Shield(self._shields, self.loop.time() + seconds)

    # --- used by call groups and notifiers

    def post(
        self,
        address: Address,
        message: Message,
        payload: Sequence[Buffer],
        deadline: CallDeadline,
        on_answer: OnResponse,
    ) -> None:
        """Send a request without waiting, rejecting use from a different event loop."""
        if asyncio.get_running_loop() is not self.loop:
            raise InvalidRequest(
                "This store was opened in a different event loop. Open it separately in each loop with "
                "`async with`."
            )
        self._send(address, message, payload, deadline, on_answer)

    async def wait[T](self, future: asyncio.Future[T]) -> T:
        """Await `future`, honoring the current task's cancellation shield if it has one."""
        if self._shields:
            undoing = self._shields.get(asyncio.current_task())
            if undoing is not None:
                return await undoing.wait(future)
        return await future

    async def wait_until(self, future: asyncio.Future[None], until: float) -> None:
        """Wait for `future`, and complete it when `until` passes if it is still pending."""
        timer = self.loop.call_later(max(0.0, until - self.now()), complete_future, future)
        try:
            await self.wait(future)
        finally:
            timer.cancel()


class _Shield:
    """A cancellation shield for one task. A cancellation is deferred until the outermost block exits."""

    def __init__(self, shields: dict[asyncio.Task[Any] | None, _Shield], deadline: float) -> None:
        self._shields, self._deadline = shields, deadline
        self._outer: _Shield | None = None
        self._cancelled: asyncio.CancelledError | None = None

    def __enter__(self) -> None:
        task = asyncio.current_task()
        self._outer = self._shields.get(task)
        self._shields[task] = self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        task = asyncio.current_task()
        if self._outer is None:
            del self._shields[task]
        else:
            self._shields[task] = self._outer
            self._outer._cancelled = self._cancelled or self._outer._cancelled
        if self._cancelled is not None and self._outer is None:
            raise self._cancelled  # the same object, because anyio recognizes its own by the message
        return isinstance(error, _ShieldTimeout)

    async def wait[T](self, future: asyncio.Future[T]) -> T:
        """Await `future` until the shield's deadline, deferring any cancellation."""
        while not future.done():
            remaining = self._deadline - asyncio.get_running_loop().time()
            if remaining <= 0:
                raise _ShieldTimeout
            try:
                await asyncio.wait((future,), timeout=remaining)
            except asyncio.CancelledError as cancelled:
                self._cancelled = cancelled
        return future.result()


class _ShieldTimeout(BaseException):
    """Raised to leave an `shield` block whose time has run out, and caught by that block."""


class AsyncioNotifier:
    __slots__ = ("_caller", "_future")

    def __init__(self, caller: AsyncioCaller) -> None:
        self._caller = caller
        self._future: asyncio.Future[None] = caller.loop.create_future()

    def notify(self) -> None:
        """Wake the waiter and let later waits return immediately."""
        complete_future(self._future)

    async def wait(self, until: float) -> None:
        """Wait for the notification or until the time `until`."""
        await self._caller.wait_until(self._future, until)


class AsyncioCallGroup:
    """A `CallGroup` for use by one asyncio task."""

    __slots__ = ("_caller", "_completed", "_generation", "_last_deadline", "_n_in_flight", "_wakeup")

    def __init__(self, caller: AsyncioCaller) -> None:
        self._caller = caller
        self._completed = deque[tuple[object, Outcome]]()
        self._n_in_flight = 0
        self._generation = 0
        self._last_deadline = 0.0
        self._wakeup: asyncio.Future[None] | None = None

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
        self._last_deadline = (
            math.inf if isinstance(deadline, Attempt) else max(self._last_deadline, deadline)
        )
        on_answer = partial(self._on_response, self._generation, tag)
        self._caller.post(address, message, payload, deadline, on_answer)

    async def next(self, until: float) -> tuple[Any, Outcome] | None:
        """Return the next (tag, outcome), or None at `until` or if no call is in flight."""
        completed = self._completed
        if not completed:
            if not self._n_in_flight:
                return None
            self._wakeup = wakeup = self._caller.loop.create_future()
            # every call completes by its own deadline, so no timer is needed
            if until >= self._last_deadline:
                await self._caller.wait(wakeup)
            else:
                await self._caller.wait_until(wakeup, until)
            if not completed:
                return None
        return completed.popleft()

    def abandon(self) -> None:
        """Forget all outstanding calls and release their unread responses."""
        self._generation += 1
        self._n_in_flight = 0
        completed, self._completed = self._completed, deque()
        for _, outcome in completed:
            release(outcome)

    def _on_response(self, generation: int, tag: object, outcome: Outcome) -> None:
        """Queue an outcome for `next`, or release it if the call was abandoned."""
        if generation != self._generation:
            release(outcome)
            return
        self._n_in_flight -= 1
        self._completed.append((tag, outcome))
        if self._wakeup is not None:
            complete_future(self._wakeup)


def complete_future(future: asyncio.Future[None]) -> None:
    """Resolve the future with None unless it is already done."""
    if not future.done():
        future.set_result(None)


def release(outcome: Outcome) -> None:
    """Release the outcome's payload if it is a response."""
    if isinstance(outcome, RpcResponse):
        outcome.payload.release()
