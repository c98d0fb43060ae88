"""Changes of a tree's keys, and the values that they bring.

The first MiB of a file is the value of its home, each later one has a key of its own, and what is not there
is zeros. What is larger than rides in the journal goes past the owner, as values of buckets do.
`content/` reads files and writes into them."""

from __future__ import annotations

import errno
from collections.abc import AsyncGenerator, Awaitable, Iterable, Iterator, Sequence
from contextlib import aclosing

from blockstore.client.many_values import Looked
from blockstore.client.session import Refusals, VolumeSession
from blockstore.client.time_limit import Limit
from blockstore.codec.checksum import crc32c
from blockstore.codec.messages import ChangeKeys, Deed, Extent, ListKeys
from blockstore.config import BATCH_BYTES_MAX, INLINE_BYTES_MAX
from blockstore.errors import NotFound, PreconditionFailed, StaleEpoch
from blockstore.kinds.bucket import is_of_object
from blockstore.kinds.tree import FILE_BYTES_MAX, SPAN_BYTES, Inode, span_key, span_prefix
from blockstore.kinds.tree_rules import Change, refuse

SPANS_AT_ONCE = 16
LOOKS_MAX = 20
"""At a file that others change so quickly that what was found is gone before it is read."""

SPAN_META = b""
ZEROS = memoryview(bytes(SPAN_BYTES))
ROOM_BYTES = 64 * 1024
"""Room of a batch, for keys and metadata."""


async def commit(session: VolumeSession, change: Change, timeout: Limit) -> int:
    """Carry it out; its sequence. PreconditionFailed or NotFound when something is not as it was."""
    refusals = Refusals(session, timeout)
    room = BATCH_BYTES_MAX - ROOM_BYTES
    payload: list[bytes] = []
    large: dict[bytes, bytes] = {}  # values that go past the owner
    for key in change.deeds:
        value = change.values.get(key, b"")
        if len(value) > min(INLINE_BYTES_MAX, room):
            large[key] = value
        elif value:
            payload.append(value)
            room -= len(value)
    while True:
        written = await _write_large(session, list(large.values()), timeout)
        left, deeds = iter(written), list[Deed]()
        for key, deed in change.deeds.items():
            value = change.values.get(key, b"")
            if not value:
                deeds.append(deed)
                continue
            extents = _take(left, len(value)) if key in large else ()
            crc = extents[0].crc if len(extents) == 1 else crc32c(value)
            deeds.append(Deed(key, deed.meta, len(value), crc, deed.expected, extents, b"", 0, deed.numbers))
        message = ChangeKeys(tuple(deeds), tuple(change.conditions.items()), tuple(change.bounds))
        try:
            return (await session.ask(message, timeout, payload)).sequence
        except StaleEpoch as error:
            refusals.add(written, error)


async def _write_large(session: VolumeSession, values: Sequence[bytes], timeout: Limit) -> list[Extent]:
    """Their bytes, one behind the other. Whole MiBs that follow each other go together."""
    written: list[Extent] = []
    first = 0
    while first < len(values):
        last = first
        while last + 1 < len(values) and len(values[last]) == SPAN_BYTES:
            last += 1
        some = values[first : last + 1]
        data = some[0] if len(some) == 1 else b"".join(some)
        written += await session.write_extents(memoryview(data), SPAN_BYTES, timeout)
        first = last + 1
    return written


def _take(extents: Iterator[Extent], n_bytes: int) -> tuple[Extent, ...]:
    """Those that make up the next so many bytes; none crosses the end of a MiB."""
    taken: list[Extent] = []
    while n_bytes > 0:
        taken.append(next(extents))
        n_bytes -= taken[-1].length
    assert not n_bytes
    return tuple(taken)


async def values_of(
    session: VolumeSession, some: Sequence[Looked | None], at: int, timeout: Limit
) -> list[bytes]:
    """What was asked for of each; b"" of what is not there. PreconditionFailed when somebody has written
    something else meanwhile, and the former bytes are gone."""
    remote = [one.remote for one in some if one is not None and one.remote is not None]
    fetched = iter(await session.read_versions(remote, at, timeout) if remote else ())
    return [b"" if one is None else next(fetched) if one.data is None else one.data for one in some]


async def value_of(session: VolumeSession, looked: Looked, timeout: Limit, at: int = 0) -> bytes:
    return (await values_of(session, [looked], at, timeout))[0]


# --- files


def is_at(inode: Inode, ino: int, home: bytes) -> bool:
    """Whether the file is there, and no other, nor only the name of it."""
    return inode.ino == ino and not (inode.is_elsewhere and home.startswith(b"e"))


def check_size(end: int, path: str) -> None:
    if end > FILE_BYTES_MAX:
        refuse(errno.EFBIG, path)


async def write_spans(
    session: VolumeSession, data: int, content: memoryview, timeout: Limit, at: int = 0
) -> None:
    """All but the first MiB of a content that nobody refers to yet, or what it has from `at` on, a whole
    number of MiBs."""
    starts = range(0 if at else SPAN_BYTES, len(content), SPAN_BYTES)
    for first in range(0, len(starts), SPANS_AT_ONCE):
        change = Change()
        for start in starts[first : first + SPANS_AT_ONCE]:
            if content[start : start + SPAN_BYTES] == ZEROS[: len(content) - start]:
                continue  # it reads as zeros without a key
            key = span_key(data, (at + start) // SPAN_BYTES)
            change.deeds[key] = Deed(key, SPAN_META)
            change.values[key] = bytes(content[start : start + SPAN_BYTES])
        if change.deeds:
            await commit(session, change, timeout)


async def try_commit(session: VolumeSession, change: Change, timeout: Limit) -> bool:
    """False: something is not as it was, and nothing happened."""
    return await is_carried_out(commit(session, change, timeout))


async def is_carried_out(work: Awaitable[object]) -> bool:
    """False: a change was refused."""
    try:
        await work
    except PreconditionFailed:
        return False
    except NotFound as error:
        if not is_of_object(error):
            raise
        return False
    return True


async def span_keys(session: VolumeSession, data: int, timeout: Limit, at: int = 0) -> Sequence[bytes]:
    """Keys of the MiBs that have keys of their own, and of their blocks."""
    return [key async for page in _pages(session, data, timeout, at) for key in page]


async def _pages(
    session: VolumeSession, data: int, timeout: Limit, at: int = 0
) -> AsyncGenerator[Sequence[bytes]]:
    start = b""
    while True:
        page = await session.fetch_page(ListKeys(prefix=span_prefix(data), at=at, start=start), timeout)
        yield [entry.key for entry in page.entries]
        if not page.more:
            return
        start = page.next


async def copy_parts(session: VolumeSession, source: int, target: int, at: int, timeout: Limit) -> None:
    """Copy the data keys that the number `source` has at sequence `at` to `target`, by reference."""
    source_prefix, target_prefix = span_prefix(source), span_prefix(target)
    async with aclosing(_pages(session, source, timeout, at)) as pages:
        async for keys in pages:
            change = Change()
            for key in keys:
                copy = target_prefix + key[len(source_prefix) :]
                change.deeds[copy] = Deed(copy, source=key, at=at)
            if change.deeds:
                await commit(session, change, timeout)


async def drop_spans(session: VolumeSession, inodes: Iterable[Inode], timeout: Limit) -> None:
    """The data of files that nobody can find any more."""
    for inode in inodes:
        async with aclosing(_pages(session, inode.data, timeout)) as pages:
            async for keys in pages:
                if keys:
                    await try_commit(session, Change(deeds={key: Deed(key) for key in keys}), timeout)
