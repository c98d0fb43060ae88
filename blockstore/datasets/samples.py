"""Blocking and async iterators over shuffled batches of training samples, with prefetching.

Each object of a snapshot appears once per epoch, in an order that depends only on the seed and the epoch
number (`models/samples.py`).

The blocking iterator starts its prefetch threads when the first batch is requested. Until then it can be
inherited through a fork or pickled, as the workers of data loaders require.
"""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import aclosing, asynccontextmanager
from functools import partial
from types import TracebackType
from typing import Any, NoReturn, Self

from blockstore.errors import InvalidRequest
from blockstore.models.samples import Part, Share, check_integer
from blockstore.public import public
from blockstore.runtime.loop.async_compat import background_tasks, new_event

SampleBatch = list[tuple[str, bytes]]
"""The names and contents of the objects in one batch."""


PREFETCH_MAX = 64


def check_prefetch(prefetch: int) -> None:
    """Raise unless `prefetch` is an integer from 0 to `PREFETCH_MAX`."""
    check_integer("prefetch", prefetch)
    if not 0 <= prefetch <= PREFETCH_MAX:
        raise InvalidRequest(f"prefetch must be between 0 and {PREFETCH_MAX} batches, not {prefetch}.")


@public("blockstore")
class Samples:
    """An iterator over batches of `(name, data)` pairs, as returned by `Snapshot.samples`.

    `len()` returns the total number of batches that this rank gets in the epoch. After a read error, the next
    call to `next()` retries the failed batch.

    Attributes:
        position: The index of the next batch. Pass it as `start` to resume the epoch later.
    """

    def __init__(
        self,
        names: Sequence[str],
        share: Share | Part,
        start: int,
        prefetch: int,
        read: Callable[[list[str]], list[bytes]],
        n_threads: int = PREFETCH_MAX,
    ) -> None:
        check_prefetch(prefetch)
        self.position = start
        self._names, self._share, self._prefetch, self._read = names, share, prefetch, read
        self._n_threads = n_threads
        self._chosen: Iterator[list[int]] | None = None
        self._threads: ThreadPoolExecutor | None = None
        self._coming: deque[tuple[list[str], Future[list[bytes]] | None]] = deque()  # None: not prefetched.
        share.batches(start)

    def __len__(self) -> int:
        return len(self._share)

    def __repr__(self) -> str:
        share = self._share
        return (
            f"<Samples of epoch {share.epoch}, rank {share.rank} of {share.world_size}: "
            f"{self.position:,} of {len(self):,} batches taken>"
        )

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> SampleBatch:
        if self._chosen is None:
            self._chosen = self._share.batches(self.position)
        self._read_ahead(self._chosen)
        if not self._coming:
            self.close()
            raise StopIteration
        names, future = self._coming.popleft()
        try:
            values = self._read(names) if future is None else future.result()
        except BaseException:
            self._coming.appendleft((names, None))  # The next call retries this batch.
            raise
        self.position += 1
        return list(zip(names, values, strict=True))

    def _read_ahead(self, batches: Iterator[list[int]]) -> None:
        """Fill the queue of upcoming batches, reading them in threads if prefetching is on."""
        if self._prefetch and self._threads is None:
            self._threads = ThreadPoolExecutor(min(self._prefetch, self._n_threads), "blockstore-samples")
        while len(self._coming) <= self._prefetch:
            indices = next(batches, None)
            if indices is None:
                return
            names = [self._names[number] for number in indices]
            future = None if self._threads is None else self._threads.submit(self._read, names)
            self._coming.append((names, future))

    def __getitem__(self, index: object) -> NoReturn:
        """Reject indexing with a helpful error, because PyTorch's `DataLoader` attempts it."""
        raise TypeError(
            "Samples can be iterated but not indexed. For a PyTorch DataLoader, use snapshot.dataset()."
        )

    _is_finalizing = staticmethod(sys.is_finalizing)  # At exit, the module's globals may already be None.

    def close(self) -> None:
        """Stop iterating and prefetching. This happens automatically at the end of the epoch."""
        self._coming.clear()
        self._chosen = iter(())
        if self._threads is not None and not self._is_finalizing():  # At exit, the threads have ended.
            self._threads.shutdown(wait=False, cancel_futures=True)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def __getstate__(self) -> dict[str, Any]:
        if self._chosen is not None:
            raise InvalidRequest(
                "Samples cannot be pickled after iteration has started. Call "
                f"samples(start={self.position}) in the other process instead."
            )
        return self.__dict__


@asynccontextmanager
async def prefetch_batches(
    names: Sequence[str],
    share: Share,
    start: int,
    prefetch: int,
    read: Callable[[list[str]], Awaitable[list[bytes]]],
) -> AsyncGenerator[AsyncIterator[SampleBatch]]:
    """Provide an iterator over the batches, with prefetch tasks that end when the block exits.

    Errors from the tasks or the block propagate without being wrapped in an exception group.
    """
    check_prefetch(prefetch)
    index_batches = share.batches(start)
    pending = deque[_PrefetchedBatch]()
    async with background_tasks() as tasks:

        async def batches() -> AsyncGenerator[SampleBatch]:
            while True:
                while len(pending) <= prefetch and (indices := next(index_batches, None)) is not None:
                    batch = _PrefetchedBatch([names[number] for number in indices])
                    pending.append(batch)
                    tasks.start_soon(partial(batch.fetch, read))
                if not pending:
                    return
                yield await pending.popleft().wait()

        async with aclosing(batches()) as stream:
            yield stream


class _PrefetchedBatch:
    """A batch that is being prefetched."""

    def __init__(self, names: list[str]) -> None:
        self._names = names
        self._is_done = new_event()
        self._values: list[bytes] = []
        self._failure: Exception | None = None

    async def fetch(self, read: Callable[[list[str]], Awaitable[list[bytes]]]) -> None:
        """Read the batch, keep its values or its error, and wake the waiter."""
        try:
            self._values = await read(self._names)
        except Exception as error:  # Raised when the batch is consumed.
            self._failure = error
        self._is_done.set()

    async def wait(self) -> SampleBatch:
        """Wait for the batch and return its (name, value) pairs, or raise its read error."""
        await self._is_done.wait()
        if self._failure is not None:
            raise self._failure
        return list(zip(self._names, self._values, strict=True))
