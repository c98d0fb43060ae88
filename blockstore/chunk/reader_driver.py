"""Batched, hedged and verified reads from the nodes, with erasure decoding where needed.

`reader.py` decides what to request from which member. This module sends the requests through `Caller`, so it
runs under trio and over blocking sockets. A read queries each member once. The exception is a damaged range,
which is bisected because each part may be intact on a different member. The layer below `api/` retries failed
reads.
"""

from __future__ import annotations

import logging
import random
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, TypeVar

from blockstore.chunk.hedging import HedgeDelay
from blockstore.chunk.node_table import NodeTable
from blockstore.chunk.reader import Buffer, ExtentRead, Member, MemberRead, create_extent_read
from blockstore.chunk.short_circuit import ShortCircuitReader
from blockstore.chunk.striping import parts_of, pieces_of
from blockstore.codec.checksum import crc32c
from blockstore.codec.messages import (
    UNKNOWN_CRC,
    Extent,
    FragmentData,
    FragmentRange,
    Placement,
    ReadFragments,
)
from blockstore.config import APPEND_BYTES_MAX, ATTEMPT_SECONDS
from blockstore.errors import (
    BlockStoreError,
    DeadlineExceeded,
    ProtocolViolation,
    Unavailable,
)
from blockstore.ids import ChunkId, DiskId, KiB, MiB
from blockstore.runtime.combiner import COMBINED_BYTES_MAX, CONCURRENT_READS_MIN, ReadCombiner
from blockstore.runtime.interfaces import Address, Caller, Payload, RpcResponse

T = TypeVar("T")

log = logging.getLogger(__name__)

RANGES_PER_MESSAGE_MAX = 1_024
"""About 50 KiB of header. Larger messages only delay the first response."""

IN_FLIGHT_BYTES_PER_NODE_MAX = 16 * MiB
"""The limit on one read's outstanding bytes per node, equal to a server's send buffer per connection."""

BYTES_PER_YIELD = 4 * MiB
"""Bytes read from the local page cache before yielding to other tasks, about two milliseconds of work."""

LOCATE_SECONDS = 0.1
"""The timeout for locating local fragment files. A lookup that times out is repeated later."""

LARGE_RANGE_BYTES = 64 * KiB
LARGE_RANGES_BEFORE_LOCATE = 16
"""A batch with this many large ranges locates their local fragments before it requests any data."""

PREFETCH_SECONDS = 0.05
"""The longest wait for prefetched data. After that the nodes are asked, which may have a faster copy."""

POLL_SECONDS = 0.0005
"""The interval between attempts to read prefetched data. The kernel does not signal its arrival."""

PART_BYTES_MIN = 512
"""The size at which the bisection of a damaged range stops."""

ValueRange = tuple[Sequence[Extent], Mapping[ChunkId, Placement], int, int]
"""A read request: a value's extents, the placements of their chunks, and a byte range [start, end)."""


class SingleRead(NamedTuple):
    """A read of one range from a single member."""

    address: Address
    range: FragmentRange
    sent: float
    until: float

    @property
    def message(self) -> ReadFragments:
        """The request that reads this range."""
        return ReadFragments((self.range,))


class ChunkReader:
    """A reader of values from their chunks, safe for concurrent use by many tasks."""

    def __init__(
        self,
        caller: Caller,
        nodes: NodeTable,
        rng: random.Random,
        local: ShortCircuitReader | None = None,
        patience_seconds: float = 0.0,
    ) -> None:
        """Initialize the reader, with short-circuit local reads if `local` is given.

        See `HedgeDelay` for `patience_seconds`.
        """
        self._caller = caller
        self._nodes = nodes
        self._rng = rng
        self._local = local
        self._hedge = HedgeDelay(patience_seconds)
        self._combiner = ReadCombiner[Address, SingleRead, bytes](caller)
        self._n_single_reads = 0

    async def read(
        self,
        extents: Sequence[Extent],
        placements: Mapping[ChunkId, Placement],
        start: int,
        end: int,
        deadline: float,
    ) -> bytes:
        """Read bytes [start, end) of a value.

        Raises:
            QuorumLost: Too few members responded. A retry may succeed.
            Unavailable: Too few members responded. A retry may succeed.
            Corrupt: Too few members have intact data.
            InvalidRequest: The range is outside the value.
        """
        request = extents, placements, start, end
        read = self.plan_one(request, deadline)
        data = None if read is None else await self.read_one(read)
        return (await self._read_by_members((request,), deadline))[0] if data is None else data

    async def read_many(self, requests: Sequence[ValueRange], deadline: float) -> list[bytes]:
        """Read several ranges like `read`, and return them in order.

        Each node gets one message per 4 MiB, and ranges that can be read locally need none. The first failure
        fails the call. Responses are held until the end, so peak memory is twice the requested size. After
        damage, the list of ranges and then the damaged range are bisected and read again.
        """
        results = await self._read_local(requests, deadline)
        results = await _fill_missing(requests, results, self._locate_and_read, deadline)
        results = await _fill_missing(requests, results, self._try, deadline)
        return await _fill_missing(requests, results, self._read_by_members, deadline)

    async def try_fast_read(self, request: ValueRange, deadline: float) -> bytes | None:
        """Read a range locally or from a single member, without the overhead of hedging.

        Return None if the range needs several members or the response is late or invalid. The caller must
        then use a regular read.
        """
        extents, _, start, end = request
        data = self.read_now(extents, start, end)
        if data is None:
            return await self._try_one(request, deadline)
        await self._caller.sleep(0)  # yield to other tasks, as a remote read would
        return data

    def read_now(self, extents: Sequence[Extent], start: int, end: int) -> bytes | None:
        """Read a range from a local file without blocking, or return None."""
        if self._local is None or not _is_in_one_extent(extents, start, end):
            return None
        return self._local.read(extents[0], start, end)

    async def _read_local(self, requests: Sequence[ValueRange], deadline: float) -> list[bytes | None]:
        """Read the ranges that are available locally, with None for the rest.

        From the first uncached range of a batch on, all ranges are prefetched before any is read, so that the
        disk loads them concurrently.
        """
        results: list[bytes | None] = [None] * len(requests)
        if self._local is None:
            return results
        loading: list[int] = []
        n_bytes = 0
        for index, (extents, _, start, end) in enumerate(requests):
            data = results[index] = None if loading else self.read_now(extents, start, end)
            if data is not None:
                n_bytes = await self._yield_if_due(n_bytes + len(data))
            elif (
                len(requests) > 1
                and _is_in_one_extent(extents, start, end)
                and self._local.prefetch(extents[0], start, end)
            ):
                loading.append(index)
        if loading:
            now = self._caller.now()
            until = now + min(PREFETCH_SECONDS, (deadline - now) / 4)  # Leave the nodes most of the time.
            for index in loading:
                extents, _, start, end = requests[index]
                while (data := self.read_now(extents, start, end)) is None and self._caller.now() < until:
                    await self._caller.sleep(POLL_SECONDS)
                results[index] = data
                n_bytes = await self._yield_if_due(n_bytes + end - start)
        if n_bytes:
            await self._caller.sleep(0)  # yield to other tasks, as a remote read would
        return results

    async def _locate_and_read(self, requests: Sequence[ValueRange], deadline: float) -> list[bytes | None]:
        """Locate the local fragments that a batch of large ranges needs, and read the batch from them.

        A new client would otherwise transfer its first batches through the nodes.
        """
        local, has_new_files = self._local, False
        large = [request for request in requests if request[3] - request[2] >= LARGE_RANGE_BYTES]
        if local is not None and len(large) >= LARGE_RANGES_BEFORE_LOCATE:
            now = self._caller.now()
            until = now + min(LOCATE_SECONDS, (deadline - now) / 4)  # Leave the nodes most of the time.
            for request in large:
                extents, _, start, end = request
                if not _is_in_one_extent(extents, start, end) or local.is_located(extents[0], start, end):
                    continue
                for read in self._plan(request, deadline):
                    if self._caller.now() < until and local.should_locate_first(read.address, read.range):
                        await local.find(read.address, read.range, until)
                has_new_files |= local.is_located(extents[0], start, end)
        return await self._read_local(requests, deadline) if has_new_files else [None] * len(requests)

    async def _yield_if_due(self, n_bytes: int) -> int:
        """Yield to other tasks after `BYTES_PER_YIELD`. Return the bytes read since the last yield."""
        if n_bytes < BYTES_PER_YIELD:
            return n_bytes
        await self._caller.sleep(0)
        return 0

    async def _locate_local(self, reads: Iterable[SingleRead], deadline: float) -> None:
        """Locate frequently read fragments so that later reads can be local.

        The caller waits for this, so it takes at most `LOCATE_SECONDS` in total.
        """
        local = self._local
        if local is not None:
            until = min(deadline, self._caller.now() + LOCATE_SECONDS)
            for read in reads:
                if local.should_locate(read.address, read.range):
                    await local.find(read.address, read.range, until)

    async def _read_by_members(self, requests: Sequence[ValueRange], deadline: float) -> list[bytes]:
        """Read the ranges from as many members of each chunk as necessary."""
        reads: list[list[ExtentRead]] = []
        for extents, placements, start, end in requests:
            request_reads: list[ExtentRead] = []
            for extent, first, last in pieces_of(extents, start, end):
                placement = placements.get(extent.chunk)
                if placement is None:
                    raise ProtocolViolation(
                        "Invalid response from the node that serves the volume: the location of chunk "
                        f"{extent.chunk} is missing."
                    )
                request_reads.append(create_extent_read(extent, placement, first, last))
            reads.append(request_reads)
        payloads: list[Payload] = []
        reading = _HedgedRead(self._caller, self._nodes, self._rng, self._hedge, payloads)
        try:
            await reading.run([read for request_reads in reads for read in request_reads], deadline)
            return [b"".join(_results(request_reads)) for request_reads in reads]
        except BlockStoreError as error:
            if reading.failed is None or not reading.failed.has_corrupt_member:
                raise
            read_error = error
        finally:
            del reads
            for payload in payloads:
                payload.release()
        if self._caller.now() >= deadline:
            raise read_error
        if len(requests) > 1:
            half = len(requests) // 2
            return [
                *await self.read_many(requests[:half], deadline),
                *await self.read_many(requests[half:], deadline),
            ]
        return [await self._read_by_halves(requests[0], deadline, read_error)]

    async def _read_by_halves(
        self, request: ValueRange, deadline: float, read_error: BlockStoreError
    ) -> bytes:
        """Read the two halves of a range separately, and raise `read_error` if that fails too.

        Two members that are damaged at different offsets hold the complete range between them. So do a
        damaged member and a truncated one.
        """
        extents, placements, start, end = request
        if end - start <= PART_BYTES_MIN:
            raise read_error
        middle = (start + end) // 2
        halves = ((extents, placements, start, middle), (extents, placements, middle, end))
        data = b"".join([(await self.read_many((half,), deadline))[0] for half in halves])
        at = 0
        for extent, first, last in pieces_of(extents, start, end):
            part = memoryview(data)[at : at + last - first]
            if part.nbytes == extent.length and crc32c(part) != extent.crc:
                raise read_error
            at += part.nbytes
        return data

    async def _try_one(self, request: ValueRange, deadline: float) -> bytes | None:
        """Try to read the value with a single request, or return None."""
        plan = self._plan(request, deadline)
        data = await self.read_one(plan[0]) if len(plan) == 1 else None
        await self._locate_local(plan, deadline)
        return data

    async def _try(self, requests: Sequence[ValueRange], deadline: float) -> list[bytes | None]:
        """Make one attempt per range at the preferred members, batched by node.

        The result is None for each range that failed, and for all ranges if their total size is too large.
        """
        if len(requests) == 1:
            return [await self._try_one(requests[0], deadline)]
        n_bytes = sum([end - start for _, _, start, end in requests])
        if n_bytes > IN_FLIGHT_BYTES_PER_NODE_MAX:
            return [None] * len(requests)
        began = self._caller.now()
        # one deadline for all, since one of many is often late
        until = min(deadline, began + self._attempt_timeout(n_bytes))
        plans: list[list[SingleRead]] = []
        reads: list[SingleRead] = []
        results: list[bytes | None] = []
        by_address: dict[Address, list[int]] = {}
        batch: list[int]
        flight = self._caller.call_group()
        n_left = n_timed = 0
        try:
            for request in requests:
                plan = self._plan(request, deadline)
                plans.append(plan)
                for read in plan:
                    self.begin(read)  # steers the next ranges to other members
                    by_address.setdefault(read.address, []).append(len(reads))
                    reads.append(read)
                    results.append(None)
            for address, indexes in by_address.items():
                for first, last in _split_into_messages([reads[index].range.length for index in indexes]):
                    batch = indexes[first:last]
                    ranges = tuple([reads[index].range for index in batch])
                    flight.start(batch, address, ReadFragments(ranges), (), until)
                    n_left += 1
            while n_left and (completed := await flight.next(deadline)) is not None:
                batch, outcome = completed
                n_left -= 1
                n_timed += isinstance(outcome, RpcResponse | DeadlineExceeded)
                self._nodes.note_batch(reads[batch[0]].range.disk, self._caller.now() - began)
                data = self._take([reads[index] for index in batch], outcome)
                for index, piece in zip(batch, data, strict=True):
                    results[index] = piece
            if n_timed:  # immediate failures are no latency sample
                self._hedge.on_read(n_bytes, self._caller.now() - began)
            await self._locate_local(reads, deadline)
        finally:
            flight.abandon()
            for read in reads:
                self.end(read)
        pieces = iter(results)
        return [
            _join_pieces(request, [next(pieces) for _ in plan])
            for request, plan in zip(requests, plans, strict=True)
        ]

    async def read_one(self, read: SingleRead) -> bytes | None:
        """Perform a single-member read, and return None if the response is late or invalid."""
        outcome: RpcResponse | BlockStoreError
        self.begin(read)
        self._n_single_reads += 1
        try:
            if self._n_single_reads >= CONCURRENT_READS_MIN and read.range.length <= COMBINED_BYTES_MAX:
                return await self._combiner.submit(read.address, read, read.until, self._read_combined)
            outcome = await self._caller.call(read.address, read.message, (), read.until)
        except BlockStoreError as error:
            outcome = error
        finally:
            self._n_single_reads -= 1
            self.end(read)
        return self.take_one(read, outcome)

    async def _read_combined(
        self, address: Address, reads: Sequence[SingleRead], until: float
    ) -> list[bytes | None]:
        """Perform the reads of several tasks with one request, and return None for each that failed."""
        outcome: RpcResponse | BlockStoreError
        message = ReadFragments(tuple([read.range for read in reads]))
        try:
            outcome = await self._caller.call(address, message, (), until)
        except BlockStoreError as error:
            outcome = error
        if isinstance(outcome, RpcResponse | DeadlineExceeded):
            self._hedge.on_read(reads[0].range.length, self._caller.now() - reads[0].sent)
        return self._take(reads, outcome)

    def begin(self, read: SingleRead) -> None:
        """Count the read toward its node's load until `end`, so that other reads prefer other members."""
        self._nodes.add_load(read.range.disk, read.range.length)

    def end(self, read: SingleRead) -> None:
        """Remove a finished read from the load of its disk."""
        self._nodes.add_load(read.range.disk, -read.range.length)

    def plan_one(self, request: ValueRange, deadline: float) -> SingleRead | None:
        """Plan a read from the preferred member, or return None if no healthy member has the entire range."""
        plan = self._plan(request, deadline)
        return plan[0] if len(plan) == 1 else None

    def _plan(self, request: ValueRange, deadline: float) -> list[SingleRead]:
        """Plan reads from the preferred replica, or from each data shard that the range covers.

        The plan is empty if a required member is unhealthy or the value has several extents.
        """
        extents, placements, start, end = request
        if len(extents) != 1 or not 0 <= start < end <= extents[0].length:
            return []
        extent = extents[0]
        placement = placements.get(extent.chunk)
        if placement is None:
            return []
        nodes, now = self._nodes, self._caller.now()
        if placement.k == 1:
            parts = [(nodes.preferred_disk(placement.disks, now, self._rng), start, end)]
        else:
            disks = placement.disks
            parts = [(disks[shard], first, last) for shard, first, last in parts_of(extent, start, end)]
        crc = extent.crc if end - start == extent.length and len(parts) == 1 else UNKNOWN_CRC
        until = min(deadline, now + self._attempt_timeout(end - start))
        plan: list[SingleRead] = []
        for disk, first, last in parts:
            address = nodes.address_of_disk(disk)
            if address is None or not nodes.is_healthy(disk, now):
                return []
            fragment_range = FragmentRange(disk, extent.chunk, extent.offset + first, last - first, crc)
            plan.append(SingleRead(address, fragment_range, now, until))
        return plan

    def _attempt_timeout(self, n_bytes: int) -> float:
        """Return the seconds to wait for a read of this size before querying other members."""
        hedge = self._hedge
        return hedge.delay(n_bytes) if hedge.may_spend else ATTEMPT_SECONDS + hedge.patience_seconds

    def take_one(self, read: SingleRead, outcome: RpcResponse | BlockStoreError) -> bytes | None:
        """Record the latency of a single-member read, and return its verified bytes or None."""
        if isinstance(outcome, RpcResponse | DeadlineExceeded):
            self._hedge.on_read(read.range.length, self._caller.now() - read.sent)
        return self._take((read,), outcome)[0]

    def _take(
        self, reads: Sequence[SingleRead], outcome: RpcResponse | BlockStoreError
    ) -> list[bytes | None]:
        """Return the verified bytes of each range in one response, with None for failed ranges."""
        results: list[bytes | None] = [None] * len(reads)
        if isinstance(outcome, DeadlineExceeded) and not self._hedge.patience_seconds:
            self._hedge.try_spend()  # the retry is a hedge, and marks the node if it is late again
            return results
        if isinstance(outcome, BlockStoreError):
            since = self._caller.now() if self._hedge.patience_seconds else reads[0].sent
            self._nodes.suspect(reads[0].range.disk, since)
            log.info("read_failed at=%s why=%s", reads[0].address, outcome)
            return results
        try:
            response, view = outcome.message, outcome.payload.view
            if not isinstance(response, FragmentData) or len(response.crcs) != len(reads):
                return results
            succeeded = [index for index in range(len(reads)) if index not in response.failed]
            if view.nbytes != sum([reads[index].range.length for index in succeeded]):
                return results
            at = 0
            for index in succeeded:
                fragment_range = reads[index].range
                if len(reads) == 1:
                    data = outcome.payload.take_bytes()
                else:
                    data = bytes(view[at : at + fragment_range.length])
                at += fragment_range.length
                if crc32c(data) == (
                    response.crcs[index] if fragment_range.crc == UNKNOWN_CRC else fragment_range.crc
                ):
                    results[index] = data
        finally:
            outcome.payload.release()
        return results


def _is_in_one_extent(extents: Sequence[Extent], start: int, end: int) -> bool:
    return len(extents) == 1 and 0 <= start < end <= extents[0].length


async def _fill_missing(
    requests: Sequence[ValueRange],
    results: Sequence[bytes | None],
    read: Callable[[Sequence[ValueRange], float], Awaitable[Sequence[T]]],
    deadline: float,
) -> list[bytes | T]:
    """Replace each None in `results` by reading the corresponding request with `read`."""
    missing = [request for request, data in zip(requests, results, strict=True) if data is None]
    fetched = iter(await read(missing, deadline) if missing else ())
    return [next(fetched) if data is None else data for data in results]


def _split_into_messages(sizes: Sequence[int]) -> Iterator[tuple[int, int]]:
    """Yield index ranges that group reads of the given sizes into messages within the response limits."""
    start = n_bytes = 0
    for index, size in enumerate(sizes):
        if index > start and (n_bytes + size > APPEND_BYTES_MAX or index - start == RANGES_PER_MESSAGE_MAX):
            yield start, index
            start, n_bytes = index, 0
        n_bytes += size
    if sizes:
        yield start, len(sizes)


def _join_pieces(request: ValueRange, pieces: list[bytes | None]) -> bytes | None:
    """Join the pieces of a range, or return None if one is missing or the checksum is wrong.

    Each node vouches only for its own shard. The writer's checksum of the complete extent shows whether the
    shards belong together.
    """
    if len(pieces) == 1:
        return pieces[0]
    received = [piece for piece in pieces if piece is not None]
    if not received or len(received) < len(pieces):
        return None
    data = b"".join(received)
    extent = request[0][0]
    return data if len(data) < extent.length or crc32c(data) == extent.crc else None


def _results(reads: Iterable[ExtentRead]) -> list[Buffer]:
    """Return the result buffers of the completed reads, in order."""
    pieces: list[Buffer] = []
    for read in reads:
        assert read.result is not None
        pieces += read.result
    return pieces


class _ReadBatch:
    """A read message that is queued or in flight."""

    __slots__ = ("address", "hedge_at", "is_late", "member_reads", "n_bytes", "sent")

    def __init__(self, address: Address, member_reads: list[MemberRead], n_bytes: int) -> None:
        self.address, self.member_reads, self.n_bytes = address, member_reads, n_bytes
        self.sent = 0.0
        self.hedge_at = 0.0
        self.is_late = False


class _HedgedRead:
    """The state of one hedged read of several extents."""

    def __init__(
        self,
        caller: Caller,
        nodes: NodeTable,
        rng: random.Random,
        hedge: HedgeDelay,
        payloads: list[Payload],
    ) -> None:
        self._caller, self._nodes, self._rng, self._hedge = caller, nodes, rng, hedge
        self._payloads = payloads
        self._flight = caller.call_group()
        self._now = caller.now()
        self._deadline = 0.0
        self.failed: ExtentRead | None = None
        """The read whose failure aborted the operation."""
        self._n_open = 0  # reads without a result
        self._newest_answered = 0.0  # latest send time among the answered requests
        self._in_flight: dict[_ReadBatch, None] = {}  # in send order
        self._in_flight_bytes: dict[Address, int] = {}
        self._queued: dict[Address, deque[_ReadBatch]] = {}

    async def run(self, reads: list[ExtentRead], deadline: float) -> None:
        """Return when every read has its result."""
        self._deadline = deadline
        self._n_open = len(reads)
        try:
            self._send_next_requests(reads, is_late=False, may_probe=True)
            while self._n_open:
                completed = await self._flight.next(self._next_wakeup())
                self._now = self._caller.now()
                if completed is not None:
                    self._on_response(*completed)
                elif self._now >= deadline:
                    raise self._timeout_error(next(read for read in reads if read.result is None))
                else:
                    self._hedge_late()
        finally:
            for batch in self._in_flight:
                # slower than others, not just overload
                if batch.is_late and batch.sent < self._newest_answered:
                    self._nodes.note_late(batch.member_reads[0].disk, self._now)
            self._flight.abandon()
            for batches in (self._in_flight, *self._queued.values()):
                for batch in batches:
                    self._note_load(batch, -1)

    def _next_wakeup(self) -> float:
        """Return the earliest hedge time or the deadline, whichever comes first."""
        until = self._deadline
        for batch in self._in_flight:
            if batch.hedge_at < until:
                until = batch.hedge_at
        return until

    # --- requests

    def _send_next_requests(
        self, reads: Iterable[ExtentRead], *, is_late: bool, may_probe: bool = False
    ) -> None:
        """Send the next requests of these reads, batched by node."""
        by_address: dict[Address, list[MemberRead]] = {}
        unknown: list[MemberRead] = []
        for read in reads:
            member_reads = read.next_requests(is_late, self._in_order, self._is_healthy)
            if may_probe and member_reads:
                member_reads += read.probes(self._claim_probe)
            for member_read in member_reads:
                address = self._nodes.address_of_disk(member_read.disk)
                if address is None:
                    unknown.append(member_read)
                else:
                    self._nodes.add_load(member_read.disk, member_read.end - member_read.start)
                    by_address.setdefault(address, []).append(member_read)
            if read.result is not None:
                self._n_open -= 1
            elif read.is_stuck and not is_late:
                self.failed = read
                raise self._timeout_error(read) if self._now >= self._deadline else read.failure()
        for address, asks in by_address.items():
            self._send(address, asks)
        if unknown:
            for member_read in unknown:
                member_read.read.on_failed(
                    member_read,
                    Unavailable(
                        f"Cannot read from disk {member_read.disk} because the address of its node is "
                        "unknown. The node may have been removed."
                    ).with_remedy("Check `blockstore status`."),
                )
            self._send_next_requests(_distinct(member_read.read for member_read in unknown), is_late=is_late)

    def _in_order(self, members: list[Member]) -> list[Member]:
        """Return the members sorted by read preference."""
        return self._nodes.sort_by_preference(members, self._now, self._rng)

    def _is_healthy(self, disk: DiskId) -> bool:
        return self._nodes.is_healthy(disk, self._now)

    def _claim_probe(self, disk: DiskId) -> bool:
        return self._nodes.claim_probe(disk, self._now)

    def _send(self, address: Address, member_reads: list[MemberRead]) -> None:
        """Queue the reads for a node in batches and send those that fit its in-flight limit."""
        queued = self._queued.setdefault(address, deque())
        sizes = [member_read.end - member_read.start for member_read in member_reads]
        for first, last in _split_into_messages(sizes):
            queued.append(_ReadBatch(address, member_reads[first:last], sum(sizes[first:last])))
        self._start_queued(address)

    def _start_queued(self, address: Address) -> None:
        """Send a node's queued batches until its limit of in-flight bytes is reached."""
        queued = self._queued.get(address)
        in_flight_bytes = self._in_flight_bytes.get(address, 0)
        while queued and (
            not in_flight_bytes or in_flight_bytes + queued[0].n_bytes <= IN_FLIGHT_BYTES_PER_NODE_MAX
        ):
            batch = queued.popleft()
            in_flight_bytes += batch.n_bytes
            batch.sent = self._now
            batch.hedge_at = self._now + self._hedge.delay(batch.n_bytes)
            self._in_flight[batch] = None
            ranges = tuple(
                [
                    FragmentRange(
                        member_read.disk,
                        member_read.read.extent.chunk,
                        member_read.offset,
                        member_read.end - member_read.start,
                        member_read.crc,
                    )
                    for member_read in batch.member_reads
                ]
            )
            until = min(self._deadline, self._now + ATTEMPT_SECONDS + self._hedge.patience_seconds)
            self._flight.start(batch, address, ReadFragments(ranges), (), until)
        self._in_flight_bytes[address] = in_flight_bytes

    def _hedge_late(self) -> None:
        """Hedge overdue requests while the budget lasts."""
        for batch in list(self._in_flight):
            if batch.hedge_at <= self._now:
                batch.hedge_at = self._deadline
                if self._hedge.try_spend():
                    batch.is_late = True
                    late = _distinct(
                        member_read.read
                        for member_read in batch.member_reads
                        if member_read.read.result is None
                    )
                    self._send_next_requests(late, is_late=True)

    # --- responses

    def _on_response(self, batch: Any, outcome: RpcResponse | BlockStoreError) -> None:
        """Pass a batch's outcome to its reads and send further requests for incomplete ones."""
        assert isinstance(batch, _ReadBatch)
        del self._in_flight[batch]
        self._in_flight_bytes[batch.address] -= batch.n_bytes
        self._note_load(batch, -1)
        pending = [member_read.read for member_read in batch.member_reads if member_read.read.result is None]
        if isinstance(outcome, RpcResponse):
            self._payloads.append(outcome.payload)
            self._newest_answered = max(self._newest_answered, batch.sent)
            if self._now - batch.sent <= self._hedge.delay(batch.n_bytes):
                for member_read in batch.member_reads:
                    if member_read.is_probe:
                        self._nodes.note_probe_answered(member_read.disk)
            self._hedge.on_read(batch.n_bytes, self._now - batch.sent)
            self._nodes.note_batch(batch.member_reads[0].disk, self._now - batch.sent)
            self._take(batch, outcome)
        else:
            self._nodes.suspect(batch.member_reads[0].disk, self._now)
            log.info("read_failed at=%s why=%s", batch.address, outcome)
            for member_read in batch.member_reads:
                member_read.read.on_failed(member_read, outcome)
        incomplete: list[ExtentRead] = []
        for read in _distinct(pending):
            if read.result is None:
                incomplete.append(read)
            else:
                self._n_open -= 1
        if incomplete:
            self._send_next_requests(incomplete, is_late=False)
        self._start_queued(batch.address)

    def _take(self, batch: _ReadBatch, response: RpcResponse) -> None:
        """Pass each range of a response to the read that requested it."""
        data, view = response.message, response.payload.view
        failed: Mapping[int, Any] = data.failed if isinstance(data, FragmentData) else {}
        expected = sum(
            member_read.end - member_read.start
            for index, member_read in enumerate(batch.member_reads)
            if index not in failed
        )
        if (
            not isinstance(data, FragmentData)
            or len(data.crcs) != len(batch.member_reads)
            or view.nbytes != expected
        ):
            error = ProtocolViolation(f"{batch.address} sent an invalid response to a read.")
            for member_read in batch.member_reads:
                member_read.read.on_failed(member_read, error)
            return
        position = 0
        for index, (member_read, crc) in enumerate(zip(batch.member_reads, data.crcs, strict=True)):
            if index in failed:
                range_error = failed[index].to_error()
                log.info(
                    "fragment_read_failed disk=%d chunk=%s why=%s",
                    member_read.disk,
                    member_read.read.extent.chunk,
                    range_error,
                )
                member_read.read.on_failed(member_read, range_error)
            else:
                end = position + member_read.end - member_read.start
                member_read.read.on_data(member_read, view[position:end], crc)
                position = end

    def _note_load(self, batch: _ReadBatch, sign: int) -> None:
        """Add the batch's bytes to the load of its disks, or subtract them if `sign` is -1."""
        for member_read in batch.member_reads:
            self._nodes.add_load(member_read.disk, sign * (member_read.end - member_read.start))

    def _timeout_error(self, read: ExtentRead) -> DeadlineExceeded:
        chunk, disks = read.extent.chunk, read.placement.disks
        return DeadlineExceeded(f"Timed out reading chunk {chunk} from disks {disks}.")


def _distinct(reads: Iterable[ExtentRead]) -> list[ExtentRead]:
    """Remove duplicates, preserving order."""
    return list(dict.fromkeys(reads))
