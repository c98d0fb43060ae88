"""Several small puts and deletes of one bucket that become true together, or not at all."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

from blockstore.client.session import VolumeSession
from blockstore.client.time_limit import Limit
from blockstore.client.value_source import as_buffer
from blockstore.codec.checksum import crc32c
from blockstore.codec.messages import ABSENT, ANY, KeyWrite, WriteMany
from blockstore.config import BATCH_BYTES_MAX, BATCH_KEYS_MAX, INLINE_BYTES_MAX
from blockstore.errors import InvalidRequest, NotFound
from blockstore.kinds.bucket import ObjectInfo, encode_meta, etag_of, is_of_object, key_of, sequence_of_etag


class _Change(NamedTuple):
    key: bytes
    value: memoryview | None  # None: delete
    metadata: dict[str, str] | None
    expected: int


class BatchChanges:
    """What a batch shall do, collected. Nothing is sent before `commit`."""

    def __init__(self) -> None:
        self.changes: dict[str, _Change] = {}
        self._n_bytes = 0

    def clear(self) -> None:
        self.changes.clear()
        self._n_bytes = 0

    def put(
        self,
        name: str,
        data: bytes | bytearray | memoryview,
        *,
        metadata: dict[str, str] | None = None,
        if_absent: bool = False,
        if_etag: str | None = None,
    ) -> None:
        """Make `data`, of up to 128 KiB, the object called `name`; it must not change before the commit."""
        value = as_buffer(data)
        if value is None:
            raise InvalidRequest(f"A batch takes bytes, not {type(data).__name__}; put a file by itself.")
        if value.nbytes > INLINE_BYTES_MAX:
            raise InvalidRequest(
                f"A value of {value.nbytes:,} bytes is too large for a batch (at most {INLINE_BYTES_MAX:,}); "
                "put it by itself."
            )
        self._add(name, value, metadata, expected_version(if_absent, if_etag))

    def delete(self, name: str, *, if_etag: str | None = None) -> None:
        """Delete the object; the batch fails if there is none."""
        self._add(name, None, None, expected_version(False, if_etag))

    def _add(
        self, name: str, value: memoryview | None, metadata: dict[str, str] | None, expected: int
    ) -> None:
        key = key_of(name)
        if name in self.changes:
            raise InvalidRequest(f"The batch has a change of {name!r} already; a second one would hide it.")
        n_bytes = self._n_bytes + len(key)
        if value is not None:
            n_bytes += value.nbytes + len(encode_meta(metadata, 0.0))
        if len(self.changes) == BATCH_KEYS_MAX or n_bytes > BATCH_BYTES_MAX:
            raise InvalidRequest(
                f"A batch has up to {BATCH_KEYS_MAX:,} changes and {BATCH_BYTES_MAX:,} bytes, names and "
                f"metadata included; with {name!r} it would have {len(self.changes) + 1:,} and {n_bytes:,}. "
                "Commit it, and begin another."
            )
        self.changes[name] = _Change(key, value, dict(metadata) if metadata else None, expected)
        self._n_bytes = n_bytes


def expected_version(if_absent: bool, if_etag: str | None) -> int:
    """What a condition asks of the present version, as messages say it."""
    if if_etag is None:
        return ABSENT if if_absent else ANY
    if if_absent:
        raise InvalidRequest("if_absent and if_etag exclude each other.")
    return sequence_of_etag(if_etag)


async def commit(
    session: VolumeSession, wall: Callable[[], float], changes: BatchChanges, timeout: Limit
) -> list[ObjectInfo]:
    """Carry the batch out; what was put, in order. PreconditionFailed and NotFound name the object that stood
    in the way; then nothing was changed."""
    modified = wall()
    writes: list[KeyWrite] = []
    values: list[memoryview] = []
    for one in changes.changes.values():
        if one.value is None:
            writes.append(KeyWrite(one.key, None, 0, 0, one.expected))
        else:
            meta = encode_meta(one.metadata, modified)
            writes.append(KeyWrite(one.key, meta, one.value.nbytes, crc32c(one.value), one.expected))
            values.append(one.value)
    if not writes:
        return []
    try:
        sequence = await _send(session, WriteMany(tuple(writes)), values, timeout)
    except NotFound as error:
        if not is_of_object(error):
            raise
        raise NotFound(f"{error.fields[0]} in bucket {session.name!r}", "object", error.name) from None
    infos = [
        ObjectInfo(name, write.size, etag_of(sequence, write.crc), modified, one.metadata or {}, sequence)
        for (name, one), write in zip(changes.changes.items(), writes, strict=True)
        if one.value is not None
    ]
    changes.clear()
    return infos


async def delete_many(session: VolumeSession, names: Iterable[str], timeout: Limit) -> int:
    """Delete these objects, as many in one batch as it takes; how many there were. `timeout` is for each
    request."""
    if isinstance(names, str):
        raise InvalidRequest(f"Name the objects to delete in a list: [{names!r}].")
    return await delete_keys(session, list(dict.fromkeys(key_of(name) for name in names)), timeout)


async def delete_keys(session: VolumeSession, keys: Sequence[bytes], timeout: Limit) -> int:
    """Do the same with distinct keys."""
    return sum([await _delete_some(session, some, timeout) for some in _batches(keys)])


async def _delete_some(session: VolumeSession, keys: Sequence[bytes], timeout: Limit) -> int:
    """A batch deletes what is there, or nothing: if some are missing, find out which, and leave them out."""
    while keys:
        try:
            await _send(
                session, WriteMany(tuple(KeyWrite(key, None, 0, 0, ANY) for key in keys)), (), timeout
            )
            break
        except NotFound as error:
            if not is_of_object(error):
                raise
        places = await session.look_up_places(keys, 0, timeout)
        keys = [key for key, place in zip(keys, places, strict=True) if place is not None]
    return len(keys)


def _batches(keys: Sequence[bytes]) -> Iterator[Sequence[bytes]]:
    """Parts that fit one batch each."""
    start = n_bytes = 0
    for index, key in enumerate(keys):
        if index - start == BATCH_KEYS_MAX or n_bytes + len(key) > BATCH_BYTES_MAX:
            yield keys[start:index]
            start, n_bytes = index, 0
        n_bytes += len(key)
    if keys:
        yield keys[start:]


async def _send(session: VolumeSession, op: WriteMany, values: Sequence[memoryview], timeout: Limit) -> int:
    written = await session.ask(op, timeout, [value for value in values if value.nbytes])
    return written.sequence
