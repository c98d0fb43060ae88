"""Committing changes to a tree's keys, and reading, copying and deleting their values.

The first MiB of a file is the value of its storage key, which also holds its inode. Each later span has its
own key, and a missing key reads as zeros. Values too large for the journal are written directly to chunks, as
in buckets. The `content/` package builds file reads and writes on these functions.
"""

from __future__ import annotations

import errno
from collections.abc import AsyncGenerator, Awaitable, Iterable, Iterator, Sequence
from contextlib import aclosing, suppress

from blockstore.client.reads.batch_read import FetchedVersion
from blockstore.client.session import RewriteBudget, VolumeSession
from blockstore.client.timeouts import TimeLimit
from blockstore.codec.checksum import crc32c
from blockstore.codec.messages import (
    ANY,
    AwaitCaches,
    ChangeKeys,
    Extent,
    HeldWrite,
    KeyMutation,
    ListKeys,
    RetireNames,
    UnconfirmedWrite,
)
from blockstore.config import BATCH_BYTES_MAX, CACHE_LEASE_SECONDS, INLINE_BYTES_MAX
from blockstore.errors import BlockStoreError, NotFound, PreconditionFailed, StaleEpoch
from blockstore.models.bucket import is_missing_object
from blockstore.models.tree import (
    BLOCK_BYTES,
    FILE_BYTES_MAX,
    SPAN_BYTES,
    Inode,
    open_mark,
    span_key,
    span_prefix,
)
from blockstore.models.tree_rules import TreeTransaction, refuse

SPANS_PER_REQUEST = 16
LOOKUP_ATTEMPTS_MAX = 20
"""The maximum number of attempts when concurrent changes keep invalidating a lookup."""

SPAN_META = b""
ZEROS = memoryview(bytes(SPAN_BYTES))
BATCH_RESERVE_BYTES = 64 * 1024
"""The least space in a batch that is reserved for keys and metadata."""


async def commit(session: VolumeSession, change: TreeTransaction, timeout: TimeLimit) -> int:
    """Commit a change atomically and return its sequence.

    Raises `PreconditionFailed` or `NotFound` if one of its conditions does not hold.
    """
    kind = RetireNames if change.retires_names else ChangeKeys
    refusals = RewriteBudget(session, timeout)
    header_bytes = sum(len(key) + len(mutation.meta or b"") for key, mutation in change.mutations.items())
    free_bytes = BATCH_BYTES_MAX - max(BATCH_RESERVE_BYTES, header_bytes)
    payload: list[bytes] = []
    large: dict[bytes, bytes] = {}  # Values that are written to chunks instead of the journal.
    for key in change.mutations:
        value = change.values.get(key, b"")
        if value and len(value) > min(INLINE_BYTES_MAX, free_bytes):
            large[key] = value
        elif value:
            payload.append(value)
            free_bytes -= len(value)
    conditions = (*change.conditions.items(), *((open_mark(*file), ANY) for file in change.open_files))
    with session.upload():
        while True:
            written = await _write_large(session, list(large.values()), timeout)
            unused_extents, mutations = iter(written), list[KeyMutation]()
            for key, mutation in change.mutations.items():
                value = change.values.get(key, b"")
                if not value:
                    mutations.append(mutation)
                    continue
                extents = _take_extents(unused_extents, len(value)) if key in large else ()
                crc = extents[0].crc if len(extents) == 1 else crc32c(value)
                mutations.append(
                    KeyMutation(
                        key,
                        mutation.meta,
                        len(value),
                        crc,
                        mutation.expected,
                        extents,
                        b"",
                        0,
                        mutation.numbers,
                    )
                )
            message = kind(tuple(mutations), conditions, tuple(change.bounds))
            try:
                response = await session.request(message, timeout, payload)
            except StaleEpoch as error:
                refusals.add(written, error)
            else:
                change.is_unconfirmed = type(response) is UnconfirmedWrite
                if type(response) is HeldWrite and change.on_held is not None:
                    change.on_held(change.open_files, response.sequence)
                return response.sequence


async def wait_for_mounts(session: VolumeSession, sequence: int = 0) -> None:
    """Wait until no other mount resolves a name that a committed change has retired (invariant 23).

    `sequence` is that of an unconfirmed commit, or 0 for all changes so far. This never fails, because all
    earlier leases end within `CACHE_LEASE_SECONDS`, even if the owner is unreachable.
    """
    caller = session.cluster.caller
    until = caller.now() + CACHE_LEASE_SECONDS
    with suppress(BlockStoreError):
        while (seconds := until - caller.now()) > 0:
            state = await session.request(AwaitCaches(sequence), seconds)
            if state.is_confirmed:
                return
            sequence = state.sequence
    await caller.sleep(max(0.0, until - caller.now()))


async def _write_large(session: VolumeSession, values: Sequence[bytes], timeout: TimeLimit) -> list[Extent]:
    """Write the values to chunks and return their extents. Consecutive full spans or blocks share a write."""
    written: list[Extent] = []
    first = 0
    while first < len(values):
        last, unit = first, BLOCK_BYTES if len(values[first]) == BLOCK_BYTES else SPAN_BYTES
        while last + 1 < len(values) and len(values[last]) == unit >= len(values[last + 1]):
            last += 1
        batch = values[first : last + 1]
        data = batch[0] if len(batch) == 1 else b"".join(batch)
        written += await session.write_extents(memoryview(data), unit, timeout)
        first = last + 1
    return written


def _take_extents(extents: Iterator[Extent], n_bytes: int) -> tuple[Extent, ...]:
    """Consume the extents that cover the next `n_bytes`. No extent crosses the end of a value."""
    taken: list[Extent] = []
    while n_bytes > 0:
        taken.append(next(extents))
        n_bytes -= taken[-1].length
    assert not n_bytes
    return tuple(taken)


async def fetch_values(
    session: VolumeSession, results: Sequence[FetchedVersion | None], at: int, timeout: TimeLimit
) -> list[bytes]:
    """Return the requested bytes for each lookup result, or b"" for a missing key.

    Raises:
        PreconditionFailed: A value was overwritten after the lookup, and its old bytes are gone.
    """
    remote = [result.remote for result in results if result is not None and result.remote is not None]
    fetched = iter(await session.read_versions(remote, at, timeout) if remote else ())
    return [
        b"" if result is None else next(fetched) if result.data is None else result.data for result in results
    ]


async def fetch_value(
    session: VolumeSession, looked: FetchedVersion, timeout: TimeLimit, at: int = 0
) -> bytes:
    """Return the complete value of a version that has been looked up."""
    return (await fetch_values(session, [looked], at, timeout))[0]


# --- Files


def is_stored_at(inode: Inode, ino: int, storage_key: bytes) -> bool:
    """Return True if `storage_key` holds the inode `ino` itself, not another file or only a link to it."""
    return inode.ino == ino and not (inode.is_elsewhere and storage_key.startswith(b"e"))


def check_size(end: int, path: str | None = None) -> None:
    """Raise EFBIG if `end` exceeds the maximum file size."""
    if end > FILE_BYTES_MAX:
        refuse(errno.EFBIG, path)


async def write_spans(
    session: VolumeSession, data: int, content: memoryview, timeout: TimeLimit, at: int = 0
) -> None:
    """Stage the spans of `content` under the unreferenced data number `data`.

    If `at` is 0, the first span is skipped, because it belongs in the storage key. Otherwise `content` starts
    at file offset `at`, which is a multiple of 1 MiB.
    """
    starts = range(0 if at else SPAN_BYTES, len(content), SPAN_BYTES)
    for first in range(0, len(starts), SPANS_PER_REQUEST):
        change = TreeTransaction()
        for start in starts[first : first + SPANS_PER_REQUEST]:
            if content[start : start + SPAN_BYTES] == ZEROS[: len(content) - start]:
                continue  # A missing key reads as zeros.
            key = span_key(data, (at + start) // SPAN_BYTES)
            change.mutations[key] = KeyMutation(key, SPAN_META)
            change.values[key] = bytes(content[start : start + SPAN_BYTES])
        if change.mutations:
            await commit(session, change, timeout)


async def try_commit(session: VolumeSession, change: TreeTransaction, timeout: TimeLimit) -> bool:
    """Commit a change. Return False if a condition failed, in which case nothing was changed."""
    return await run_unless_conflict(commit(session, change, timeout))


async def run_unless_conflict(work: Awaitable[object]) -> bool:
    """Await `work`, and return False if one of its commits was rejected because of a conflict."""
    try:
        await work
    except PreconditionFailed:
        return False
    except NotFound as error:
        if not is_missing_object(error):
            raise
        return False
    return True


async def span_keys(session: VolumeSession, data: int, timeout: TimeLimit, at: int = 0) -> Sequence[bytes]:
    """Return the span and block keys of the data number `data`."""
    return [key async for page in _pages(session, data, timeout, at) for key in page]


async def _pages(
    session: VolumeSession, data: int, timeout: TimeLimit, at: int = 0
) -> AsyncGenerator[Sequence[bytes]]:
    """Yield the keys that hold a file's data, one page at a time."""
    start = b""
    while True:
        page = await session.fetch_page(ListKeys(prefix=span_prefix(data), at=at, start=start), timeout)
        yield [entry.key for entry in page.entries]
        if not page.more:
            return
        start = page.next


async def copy_parts(session: VolumeSession, source: int, target: int, at: int, timeout: TimeLimit) -> None:
    """Copy the data keys that the number `source` has at sequence `at` to `target`, by reference."""
    source_prefix, target_prefix = span_prefix(source), span_prefix(target)
    async with aclosing(_pages(session, source, timeout, at)) as pages:
        async for keys in pages:
            change = TreeTransaction()
            for key in keys:
                copy = target_prefix + key[len(source_prefix) :]
                change.mutations[copy] = KeyMutation(copy, source=key, at=at)
            if change.mutations:
                await commit(session, change, timeout)


async def drop_spans(session: VolumeSession, inodes: Iterable[Inode], timeout: TimeLimit) -> None:
    """Delete the span and block keys of files that are no longer reachable."""
    for inode in inodes:
        async with aclosing(_pages(session, inode.data, timeout)) as pages:
            async for keys in pages:
                if keys:
                    await try_commit(
                        session, TreeTransaction(mutations={key: KeyMutation(key) for key in keys}), timeout
                    )
