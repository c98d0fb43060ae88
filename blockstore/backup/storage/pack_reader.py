"""Reading values from packs, and reassembling block devices from their overlapping values.

Adjacent frames are fetched in one request and decoded by several threads. Each value is verified against the
checksum that it was written with. A damaged pack is recorded, so that the next run stores its data again.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from typing import NamedTuple

from blockstore.backup.storage.listing import ListingItem, PackLocation, merge_listings
from blockstore.backup.storage.repository import Repository, path_of
from blockstore.backup.writing.snapshot_reader import describe_oversized
from blockstore.codec.checksum import crc32c
from blockstore.codec.files.backup_file import FRAME_BYTES_MAX, PackRef, VersionRecord
from blockstore.errors import BlockStoreError, Corrupt, NotFound, data_of
from blockstore.ids import MiB
from blockstore.models import block

BATCH_BYTES = 8 * MiB
"""The maximum number of value bytes in one batch."""

BATCH_ITEMS = 1_000

SPAN_BYTES = 4 * MiB
"""The maximum size of a request for adjacent frames."""


class NotBackedUp(Corrupt):
    """A backup run skipped the value, so the version is incomplete. Fields: the value, and the reason."""

    next_step = "Restore it from an earlier version, if one has it. `blockstore backup list` shows them."
    wire_name = "Corrupt"

    def _format_message(self) -> str:
        return f"{self.fields[0]} is not in the backup. {self.fields[1]}"


Frame = tuple[PackRef, int]
Frames = dict[Frame, tuple[Future[list[bytes | BlockStoreError]], int]]
"""For each frame, the job that decodes it and its index in that job's result."""


class ValuePart(NamedTuple):
    """A value, or one of the consecutive parts of a large value, beginning at offset `start`.

    If `error` is set, the value is unreadable and no further parts follow.
    """

    item: ListingItem
    start: int
    data: bytes
    error: BlockStoreError | None = None

    @property
    def is_last(self) -> bool:
        """Whether this part ends its value, either by completing it or with an error."""
        return self.error is not None or self.start + len(self.data) == self.item.size


def read_values(
    items: Iterable[ListingItem], repository: Repository, pool: ThreadPoolExecutor
) -> Iterator[ValuePart]:
    """Yield the values of `items` in order, large ones in several parts."""
    opened: Frames = {}
    failed: ListingItem | None = None
    for batch in _batches(items):
        if batch[0].item is failed:
            continue
        opened = _open(batch, opened, repository, pool)
        for request in batch:
            part = _read(request, opened)
            failed = part.item if part.error is not None else None
            yield part


def read_locations(
    reads: Iterable[tuple[ListingItem, int, Sequence[PackLocation]]],
    repository: Repository,
    pool: ThreadPoolExecutor,
) -> list[ValuePart]:
    """Read parts of values together. Each is given as its item, its offset and consecutive locations."""
    batch = [_ValueRequest(*read) for read in reads]
    opened = _open(batch, {}, repository, pool)
    return [_read(request, opened) for request in batch]


class _ValueRequest(NamedTuple):
    """A value, or part of a large value, with the locations to read it from."""

    item: ListingItem
    start: int
    locations: Sequence[PackLocation]


def _batches(items: Iterable[ListingItem]) -> Iterator[list[_ValueRequest]]:
    """Yield batches of values to read together. Each part of a large value is a separate batch."""
    batch: list[_ValueRequest] = []
    n_bytes = 0
    for item in items:
        if batch and (n_bytes + item.size > BATCH_BYTES or len(batch) == BATCH_ITEMS):
            yield batch
            batch, n_bytes = [], 0
        if item.size <= BATCH_BYTES:
            batch.append(_ValueRequest(item, 0, item.locations))
            n_bytes += item.size
            continue
        first = start = n_part = 0
        for index, location in enumerate(item.locations):
            n_part += location.length
            if n_part >= BATCH_BYTES or index + 1 == len(item.locations):
                yield [_ValueRequest(item, start, item.locations[first : index + 1])]
                first, start, n_part = index + 1, start + n_part, 0
    if batch:
        yield batch


def _open(
    batch: Sequence[_ValueRequest],
    opened: Frames,
    repository: Repository,
    pool: ThreadPoolExecutor,
) -> Frames:
    """Start reading the frames of a batch, reusing those that the previous batch `opened`."""
    lengths: dict[Frame, int] = {}
    for entry in batch:
        for location in entry.locations:
            assert isinstance(location.pack, PackRef)
            lengths[location.pack, location.offset] = location.stored
    frames = {frame: opened[frame] for frame in lengths if frame in opened}
    span: list[tuple[int, int]] = []
    pack: PackRef | None = None

    def read() -> None:
        if pack is not None and span:
            job = pool.submit(_read_span, repository, pack, tuple(span))
            frames.update({(pack, offset): (job, index) for index, (offset, _) in enumerate(span)})

    for (frame_pack, offset), stored in sorted(
        lengths.items(), key=lambda entry: (entry[0][0].digest, entry[0][1])
    ):
        if (frame_pack, offset) in frames:
            continue
        is_next = frame_pack == pack and span and span[-1][0] + span[-1][1] == offset
        if not is_next or offset + stored - span[0][0] > SPAN_BYTES:
            read()
            pack, span = frame_pack, []
        span.append((offset, stored))
    read()
    return frames


def _read_span(
    repository: Repository, pack: PackRef, span: Sequence[tuple[int, int]]
) -> list[bytes | BlockStoreError]:
    """Fetch a range of a pack in one read and return each frame's body or error."""
    path, seal = path_of("pack", pack.digest), repository.seal_of(pack)
    start = span[0][0]
    length = span[-1][0] + span[-1][1] - start
    bodies: list[bytes | BlockStoreError] = []
    try:
        if length > SPAN_BYTES + FRAME_BYTES_MAX:
            raise Corrupt(path, "a frame exceeds the maximum length")
        content = memoryview(repository.files.read(path, start, length))
    except BlockStoreError as error:
        return [error] * len(span)
    for offset, stored in span:
        try:
            bodies.append(seal.open(offset, content[offset - start : offset - start + stored], path))
        except BlockStoreError as error:
            bodies.append(error)
    if any(isinstance(body, Corrupt) for body in bodies):
        with suppress(BlockStoreError):  # A restore needs no write access.
            repository.record_damaged(pack.digest)
    return bodies


def _read(request: _ValueRequest, opened: Frames) -> ValuePart:
    """Assemble a value part from decrypted frames, returning any error inside the part."""
    item, start, locations = request
    pieces: list[bytes] = []
    try:
        for location in locations:
            assert isinstance(location.pack, PackRef), "what is read was stored"
            if location.pack.is_unread:
                raise NotBackedUp(
                    data_of(item.key),
                    describe_oversized(item) or "The store could not read it when the backup ran.",
                )
            job, index = opened[location.pack, location.offset]
            body = job.result()[index]
            if isinstance(body, BlockStoreError):
                raise body
            is_all = location.start == 0 and location.length == len(body)
            pieces.append(body if is_all else body[location.start : location.start + location.length])
        data = pieces[0] if len(pieces) == 1 else b"".join(pieces)
        # The parts of a large value are authenticated with their frames. The caller that joins them verifies
        # the checksum of the entire value.
        if len(locations) == len(item.locations) and (len(data) != item.size or crc32c(data) != item.crc):
            raise Corrupt(f"{data_of(item.key)} in the backup", "checksum mismatch")
    except BlockStoreError as error:
        return ValuePart(item, start, b"", error)
    return ValuePart(item, start, data)


# --- Block devices


def read_device_size(repository: Repository, version: VersionRecord, pool: ThreadPoolExecutor) -> int:
    """Return the size of a backed-up block device from its header."""
    listings = [repository.listing(ref) for ref in version.listings]
    for part in read_values(
        merge_listings(listings, block.HEADER_KEY, block.HEADER_KEY + b"\0"), repository, pool
    ):
        if part.error is not None:
            raise part.error
        return block.decode_header(part.data)
    raise NotFound(f"header for block device {version.name!r} in the backup", "block device", version.name)


class UnreadableRange(NamedTuple):
    """An unreadable byte range of a block device."""

    start: int
    length: int
    reason: str


def read_device_spans(
    repository: Repository, version: VersionRecord, pool: ThreadPoolExecutor, holes: list[UnreadableRange]
) -> Iterator[tuple[int, bytes]]:
    """Yield the offset and data of each written span, in order. All other ranges are zero.

    Unreadable ranges are filled with zeros and appended to `holes`.
    """
    listings = [repository.listing(ref) for ref in version.listings]
    items = merge_listings(listings, block.SPAN_PREFIX, block.SPANS_END)
    yield from _assemble_spans(read_values(items, repository, pool), holes)


def _assemble_spans(parts: Iterable[ValuePart], holes: list[UnreadableRange]) -> Iterator[tuple[int, bytes]]:
    """Assemble spans by overlaying each span's base value with the blocks that follow it."""
    current, content = -1, bytearray()
    for part in parts:
        span, number = _span_and_block(part.item)
        if span != current:
            if content:
                yield current * block.SPAN_BYTES, bytes(content)
            current, content = span, bytearray(block.SPAN_BYTES)
        start = 0 if number < 0 else number * block.BLOCK_BYTES
        length = block.SPAN_BYTES if number < 0 else block.BLOCK_BYTES
        if part.error is not None:
            holes.append(UnreadableRange(span * block.SPAN_BYTES + start, length, str(part.error)))
        content[start : start + length] = part.data or bytes(length)
    if content:
        yield current * block.SPAN_BYTES, bytes(content)


def _span_and_block(item: ListingItem) -> tuple[int, int]:
    """Return the position in the block device that the item's key encodes."""
    return block.split_key(item.key)
