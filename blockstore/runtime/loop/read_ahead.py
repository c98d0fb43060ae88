"""Prefetching the items of an iterator in a background thread."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager

_END = object()


@contextmanager
def read_ahead[T](items: Iterator[T], n: int = 2) -> Iterator[Iterator[T]]:
    """Yield an iterator over `items` that prefetches up to `n` of them."""
    with ThreadPoolExecutor(1, "read ahead") as thread:
        pending: deque[Future[T | object]] = deque(thread.submit(next, items, _END) for _ in range(n))

        def taken() -> Iterator[T]:
            while (item := pending.popleft().result()) is not _END:
                pending.append(thread.submit(next, items, _END))
                yield item  # type: ignore[misc]

        try:
            yield taken()
        finally:
            for future in pending:
                future.cancel()
