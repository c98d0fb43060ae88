"""Open a store through any API variant, embedded or on a cluster.

Tests are written against the async API. `BlockingAdapter` adapts the blocking API by running calls in a
thread.
"""

from __future__ import annotations

import io
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any, cast

import trio

import blockstore
from blockstore import aio
from tests.support.store.asyncio_adapter import open_under_asyncio


async def put_all(bucket: aio.Bucket, names: Sequence[str], data: bytes) -> None:
    """Store `data` under every name, in batches for speed."""
    for start in range(0, len(names), 400):
        async with bucket.batch() as batch:
            for name in names[start : start + 400]:
                batch.put(name, data)


class BlockingAdapter:
    """A blocking object whose methods run in a thread."""

    def __init__(self, wrapped: object) -> None:
        self._wrapped = wrapped

    def __getattr__(self, name: str) -> Any:
        attribute = getattr(self._wrapped, name)
        if not callable(attribute) or (
            name in ("seek", "tell") and isinstance(self._wrapped, blockstore.ObjectReader)
        ):
            return attribute
        if name == "batch":
            return lambda: _AwaitedBatch(cast("blockstore.Batch", attribute()))
        if name in ("list", "diff", "versions"):
            return partial(_async_iterator, attribute)

        async def call(*args: object, **kwargs: object) -> object:
            return _awaited(await trio.to_thread.run_sync(partial(attribute, *args, **kwargs)))

        return call

    async def __aenter__(self) -> BlockingAdapter:
        return self

    async def __aexit__(self, *raised: Any) -> None:
        await trio.to_thread.run_sync(cast("io.IOBase", self._wrapped).__exit__, *raised)

    async def __aiter__(self) -> AsyncIterator[object]:
        for line in await trio.to_thread.run_sync(list, self._wrapped):
            yield line

    async def aclose(self) -> None:
        await trio.to_thread.run_sync(cast("io.IOBase", self._wrapped).close)


class _AwaitedBatch:
    """An async adapter for a blocking batch. Adding operations is synchronous in both APIs."""

    def __init__(self, wrapped: blockstore.Batch) -> None:
        self._wrapped = wrapped
        self.put, self.delete = wrapped.put, wrapped.delete

    async def commit(self) -> object:
        return await trio.to_thread.run_sync(self._wrapped.commit)

    async def __aenter__(self) -> _AwaitedBatch:
        return self

    async def __aexit__(self, *raised: Any) -> None:
        await trio.to_thread.run_sync(self._wrapped.__exit__, *raised)


def _awaited(result: object) -> object:
    if isinstance(result, list):
        return [_awaited(item) for item in cast("list[object]", result)]
    kinds = (
        blockstore.Bucket,
        blockstore.Snapshot,
        io.IOBase,
        blockstore.BlockDevice,
        blockstore.DeviceSnapshot,
        blockstore.FileTree,
    )
    return BlockingAdapter(result) if isinstance(result, kinds) else result


async def _async_iterator(
    listing: Callable[..., Any], *args: object, **kwargs: object
) -> AsyncIterator[object]:
    for entry in await trio.to_thread.run_sync(lambda: list(listing(*args, **kwargs))):
        yield entry


@dataclass(frozen=True)
class StoreVariant:
    """An API variant and the arguments for opening a store with it."""

    api: str
    arguments: dict[str, Any]

    @asynccontextmanager
    async def open(self) -> AsyncGenerator[aio.Store]:
        if self.api == "aio":
            async with aio.open(**self.arguments) as store:
                yield store
        elif self.api == "asyncio":
            async with open_under_asyncio(**self.arguments) as store:
                yield store
        else:
            with await trio.to_thread.run_sync(partial(blockstore.open, **self.arguments)) as blocking:
                yield cast("aio.Store", BlockingAdapter(blocking))
