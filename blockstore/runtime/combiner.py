"""Combining the small reads that concurrent tasks begin in one pass of the event loop into one request.

The first task opens a batch, yields once so that others can join, and sends the request for all of them.

- A batch is closed before its request is sent, so every read in it began before the request did.
- The request is a single attempt that ends no later than any member's fixed deadline.
- A member without a result gets None and reads by itself. The sender's error or cancellation therefore never
  reaches another member.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Hashable, Sequence

from blockstore.ids import KiB
from blockstore.runtime.deadlines import Deadline, SoftDeadline
from blockstore.runtime.interfaces import Caller, Notifier

COMBINED_BYTES_MAX = 32 * KiB
"""Larger reads are sent alone, because copying their bytes costs more than the message does."""

CONCURRENT_READS_MIN = 4
"""With fewer reads in progress, waiting for others costs more than it saves."""

BATCH_READS_MAX = 32


class _Batch[ReadT, ResultT]:
    """The reads of one request, and the tasks that wait for its results."""

    __slots__ = ("reads", "results", "until", "waiters")

    def __init__(self, read: ReadT, deadline: Deadline) -> None:
        self.reads, self.until = [read], math.inf if isinstance(deadline, SoftDeadline) else deadline
        self.results: Sequence[ResultT | None] = ()
        self.waiters: list[Notifier] = []


class ReadCombiner[GroupT: Hashable, ReadT, ResultT]:
    """The open batches of one client. Only reads of the same group share a request."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller
        self._open: dict[GroupT, _Batch[ReadT, ResultT]] = {}

    async def submit(
        self,
        group: GroupT,
        read: ReadT,
        deadline: Deadline,
        send: Callable[[GroupT, Sequence[ReadT], Deadline], Awaitable[Sequence[ResultT | None]]],
    ) -> ResultT | None:
        """Attempt `read` together with others, and return its result or None.

        Args:
            deadline: The deadline of the read's operation.
            send: Makes one attempt that ends by the given deadline. It returns one result per read, or no
                results if the request failed.
        """
        batch = self._open.get(group)
        if (
            batch is not None
            and len(batch.reads) < BATCH_READS_MAX
            and (isinstance(deadline, SoftDeadline) or deadline >= batch.until)
        ):
            index, waiter = len(batch.reads), self._caller.new_notifier()
            batch.reads.append(read)
            batch.waiters.append(waiter)
            await waiter.wait(math.inf)  # The sender's deadline bounds the wait, and a timer is costly.
            return batch.results[index] if batch.results else None
        batch = _Batch(read, deadline)
        try:
            try:
                self._open[group] = batch
                await self._caller.sleep(0)
            finally:
                if self._open.get(group) is batch:
                    del self._open[group]
            batch.results = await send(group, batch.reads, deadline)
        finally:
            for waiter in batch.waiters:
                waiter.notify()
        return batch.results[0] if batch.results else None
