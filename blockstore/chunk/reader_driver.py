"""Batched, hedged and verified reads from the nodes, with erasure decoding where needed.

`reader.py` decides what to request from which member. This module sends the requests through `Caller`, so it
runs under trio and over blocking sockets. A read queries each member once. The exception is a damaged range,
which is bisected because each part may be intact on a different member. The layer below `api/` retries failed
reads.
"""

from __future__ import annotations

import logging
import math
import random
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from blockstore.chunk.hedged_read import (
    IN_FLIGHT_BYTES_PER_NODE_MAX,
    RECHECK_SECONDS,
    HedgedRead,
    split_into_messages,
)
from blockstore.chunk.hedging import HedgeDelay
from blockstore.chunk.node_table import NodeTable
from blockstore.chunk.reader import Buffer, ExtentRead, create_extent_read
from blockstore.chunk.short_circuit import ShortCircuitReader
from blockstore.chunk.stragglers import StragglerRule, Transfer
from blockstore.chunk.striping import parts_of, pieces_of
from blockstore.chunk.watched_read import WATCHED_BYTES_MIN, ReadWatcher
from blockstore.codec.checksum import crc32c
from blockstore.codec.messages import (
    UNKNOWN_CRC,
    Extent,
    FragmentData,
    FragmentRange,
    Placement,
    ReadFragments,
)
from blockstore.config import BULK_BYTES_MIN
from blockstore.errors import (
    BlockStoreError,
    DeadlineExceeded,
    ProtocolViolation,
)
from blockstore.ids import ChunkId, DiskId, KiB, MiB
from blockstore.placement.homes import region_of
from blockstore.runtime.combiner import COMBINED_BYTES_MAX, CONCURRENT_READS_MIN, ReadCombiner
from blockstore.runtime.deadlines import Attempt, Deadline
from blockstore.runtime.interfaces import Address, Caller, Payload, RpcResponse, bulk_address

log = logging.getLogger(__name__)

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
    deadline: Deadline
    replicas: Sequence[DiskId]
    queued_bytes: int = 0
    """For a large read of a replica: its bytes and those that the client already awaits from that node."""
    reader: int = 0
    """The client's ID if the member was chosen as the range's home."""

    @property
    def message(self) -> ReadFragments:
        """The request that reads this range."""
        return ReadFragments((self.range,), False, self.reader)


class ChunkReader:
    """A reader of values from their chunks, safe for concurrent use by many tasks."""

    def __init__(
        self,
        caller: Caller,
        nodes: NodeTable,
        rng: random.Random,
        local: ShortCircuitReader | None = None,
    ) -> None:
        """Initialize the reader, with short-circuit local reads if `local` is given."""
        self._caller = caller
        self._nodes = nodes
        self._rng = rng
        self._local = local
        self._hedge = HedgeDelay()
        self._watcher = ReadWatcher(caller, nodes)
        self._combiner = ReadCombiner[Address, SingleRead, bytes](caller)
        self._n_single_reads = 0

    async def read(
        self,
        extents: Sequence[Extent],
        placements: Mapping[ChunkId, Placement],
        start: int,
        end: int,
        deadline: Deadline,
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

    async def read_many(self, requests: Sequence[ValueRange], deadline: Deadline) -> list[bytes]:
        """Read several ranges like `read`, and return them in order.

        Each node gets one message per 4 MiB, and ranges that can be read locally need none. The first failure
        fails the call. Responses are held until the end, so peak memory is twice the requested size. After
        damage, the list of ranges and then the damaged range are bisected and read again.
        """
        results = await self._read_local(requests, deadline)
        results = await _fill_missing(requests, results, self._locate_and_read, deadline)
        results = await _fill_missing(requests, results, self._try, deadline)
        return await _fill_missing(requests, results, self._read_by_members, deadline)

    async def try_fast_read(self, request: ValueRange, deadline: Deadline) -> bytes | None:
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

    async def _read_local(self, requests: Sequence[ValueRange], deadline: Deadline) -> list[bytes | None]:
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
            # Leave the nodes most of the time.
            until = now + min(PREFETCH_SECONDS, (float(deadline) - now) / 4)
            for index in loading:
                extents, _, start, end = requests[index]
                while (data := self.read_now(extents, start, end)) is None and self._caller.now() < until:
                    await self._caller.sleep(POLL_SECONDS)
                results[index] = data
                n_bytes = await self._yield_if_due(n_bytes + end - start)
        if n_bytes:
            await self._caller.sleep(0)  # yield to other tasks, as a remote read would
        return results

    async def _locate_and_read(
        self, requests: Sequence[ValueRange], deadline: Deadline
    ) -> list[bytes | None]:
        """Locate the local fragments that a batch of large ranges needs, and read the batch from them.

        A new client would otherwise transfer its first batches through the nodes.
        """
        local, has_new_files = self._local, False
        large = [request for request in requests if request[3] - request[2] >= LARGE_RANGE_BYTES]
        if local is not None and len(large) >= LARGE_RANGES_BEFORE_LOCATE:
            now = self._caller.now()
            # Leave the nodes most of the time.
            until = now + min(LOCATE_SECONDS, (float(deadline) - now) / 4)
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

    async def _locate_local(self, reads: Iterable[SingleRead], deadline: Deadline) -> None:
        """Locate frequently read fragments so that later reads can be local.

        The caller waits for this, so it takes at most `LOCATE_SECONDS` in total.
        """
        local = self._local
        if local is not None:
            until = min(float(deadline), self._caller.now() + LOCATE_SECONDS)
            for read in reads:
                if local.should_locate(read.address, read.range):
                    is_bulk = read.range.length >= BULK_BYTES_MIN  # The other connection may not be open.
                    await local.find(
                        bulk_address(read.address) if is_bulk else read.address, read.range, until
                    )

    async def _read_by_members(self, requests: Sequence[ValueRange], deadline: Deadline) -> list[bytes]:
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
        reading = HedgedRead(self._caller, self._nodes, self._rng, self._hedge, payloads)
        try:
            n_bytes = sum([end - start for _, _, start, end in requests])
            await reading.run([read for request_reads in reads for read in request_reads], n_bytes, deadline)
            return [b"".join(_results(request_reads)) for request_reads in reads]
        except BlockStoreError as error:
            if reading.failed is None or not reading.failed.has_corrupt_member:
                raise
            read_error = error
        finally:
            del reads
            for payload in payloads:
                payload.release()
        if self._caller.now() >= float(deadline):
            raise read_error
        if len(requests) > 1:
            half = len(requests) // 2
            return [
                *await self.read_many(requests[:half], deadline),
                *await self.read_many(requests[half:], deadline),
            ]
        return [await self._read_by_halves(requests[0], deadline, read_error)]

    async def _read_by_halves(
        self, request: ValueRange, deadline: Deadline, read_error: BlockStoreError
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

    async def _try_one(self, request: ValueRange, deadline: Deadline) -> bytes | None:
        """Try to read the value with a single request, or return None."""
        plan = self._plan(request, deadline)
        data = await self.read_one(plan[0]) if len(plan) == 1 else None
        await self._locate_local(plan, deadline)
        return data

    async def _try(self, requests: Sequence[ValueRange], deadline: Deadline) -> list[bytes | None]:
        """Make one attempt per range at the preferred members, batched by node.

        The result is None for each range that failed, and for all ranges if their total size is too large.
        """
        if len(requests) == 1:
            return [await self._try_one(requests[0], deadline)]
        n_bytes = sum([end - start for _, _, start, end in requests])
        if n_bytes > IN_FLIGHT_BYTES_PER_NODE_MAX:
            return [None] * len(requests)
        began = self._caller.now()
        is_bulk = n_bytes >= BULK_BYTES_MIN
        stragglers, pending = StragglerRule(), dict[int, Transfer]()  # by the index of the first read
        plans: list[list[SingleRead]] = []
        reads: list[SingleRead] = []
        results: list[bytes | None] = []
        by_address: dict[Address, list[int]] = {}
        batch: list[int]
        flight = self._caller.call_group()
        n_timed = 0
        try:
            for request in requests:
                needs_second_node = len(by_address) == 1 and len(plans) == len(requests) - 1
                plan = self._plan(request, deadline, by_address if needs_second_node else ())
                plans.append(plan)
                for read in plan:
                    self.begin(read)  # steers the next ranges to other members
                    by_address.setdefault(read.address, []).append(len(reads))
                    reads.append(read)
                    results.append(None)
            for address, indexes in by_address.items():
                for first, last in split_into_messages([reads[index].range.length for index in indexes]):
                    batch = indexes[first:last]
                    ranges = tuple([reads[index].range for index in batch])
                    disk, attempt = ranges[0].disk, self.new_attempt(n_bytes, began, deadline)
                    queue_bytes = max(1, self._nodes.load_bytes(disk))
                    pending[batch[0]] = Transfer(address, self._nodes.distance(disk), queue_bytes, attempt)
                    flight.start(
                        batch,
                        bulk_address(address) if is_bulk else address,
                        reads[batch[0]].message if len(batch) == 1 else ReadFragments(ranges),
                        (),
                        attempt,
                    )
            check_at = began + max(RECHECK_SECONDS, self._hedge.delay(n_bytes)) if is_bulk else math.inf
            while pending:
                completed = await flight.next(check_at)
                if completed is None:
                    if not is_bulk or self._give_up(stragglers, pending, reads):
                        break
                    check_at = self._caller.now() + RECHECK_SECONDS
                    continue
                batch, outcome = completed
                transfer = pending.pop(batch[0])
                if isinstance(outcome, RpcResponse):
                    stragglers.on_completed(transfer, self._caller.now())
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
            for transfer in pending.values():
                transfer.attempt.abandon()
            for read in reads:
                self.end(read)
        pieces = iter(results)
        return [
            _join_pieces(request, [next(pieces) for _ in plan])
            for request, plan in zip(requests, plans, strict=True)
        ]

    def _give_up(
        self, rule: StragglerRule, pending: Mapping[int, Transfer], reads: Sequence[SingleRead]
    ) -> bool:
        """Return True, and avoid their nodes, if only stragglers remain of a batch."""
        now = self._caller.now()
        if not all(rule.is_straggler(transfer, pending.values(), now) for transfer in pending.values()):
            return False
        for index, transfer in pending.items():
            avoid = self._nodes.note_slow if transfer.attempt.has_moved else self._nodes.note_late
            avoid(reads[index].range.disk, now)
        return True

    async def read_one(self, read: SingleRead) -> bytes | None:
        """Perform a single-member read, and return None if the response is late or invalid."""
        outcome: RpcResponse | BlockStoreError
        self.begin(read)
        self._n_single_reads += 1
        try:
            n_bytes = read.range.length
            if self._n_single_reads >= CONCURRENT_READS_MIN and n_bytes <= COMBINED_BYTES_MAX:
                return await self._combiner.submit(read.address, read, read.deadline, self._read_combined)
            attempt = self.new_attempt(n_bytes, read.sent, read.deadline)
            if n_bytes < BULK_BYTES_MIN:
                outcome = await self._caller.call(read.address, read.message, (), attempt)
            elif n_bytes < WATCHED_BYTES_MIN or len(read.replicas) < 2:
                outcome = await self._caller.call(bulk_address(read.address), read.message, (), attempt)
            else:
                outcome = await self._watcher.read(read.address, read.message, read.replicas, attempt)
        except BlockStoreError as error:
            outcome = error
        finally:
            self._n_single_reads -= 1
            self.end(read)
        return self.take_one(read, outcome)

    async def _read_combined(
        self, address: Address, reads: Sequence[SingleRead], deadline: Deadline
    ) -> list[bytes | None]:
        """Perform the reads of several tasks with one request, and return None for each that failed."""
        outcome: RpcResponse | BlockStoreError
        message = ReadFragments(tuple([read.range for read in reads]))
        try:
            attempt = self.new_attempt(reads[0].range.length, reads[0].sent, deadline)
            outcome = await self._caller.call(address, message, (), attempt)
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

    def plan_one(self, request: ValueRange, deadline: Deadline) -> SingleRead | None:
        """Plan a read from the preferred member, or return None if no healthy member has the entire range."""
        plan = self._plan(request, deadline)
        return plan[0] if len(plan) == 1 else None

    def _plan(
        self, request: ValueRange, deadline: Deadline, avoided: Collection[Address] = ()
    ) -> list[SingleRead]:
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
        queued_bytes = reader = 0
        if placement.k > 1:
            disks = placement.disks
            parts = [(disks[shard], first, last) for shard, first, last in parts_of(extent, start, end)]
        elif len(placement.disks) == 1 or end - start < BULK_BYTES_MIN:
            parts = [(nodes.preferred_disk(placement.disks, now, self._rng), start, end)]
        else:
            region = region_of(extent.chunk, extent.offset + start)
            disk, is_home = nodes.choose_for_large_read(
                placement.disks, region, end - start, now, self._rng, avoided
            )
            parts = [(disk, start, end)]
            queued_bytes, reader = nodes.load_bytes(disk) + end - start, nodes.reader_id if is_home else 0
        crc = extent.crc if end - start == extent.length and len(parts) == 1 else UNKNOWN_CRC
        replicas = placement.disks if placement.k == 1 else ()
        plan: list[SingleRead] = []
        for disk, first, last in parts:
            address = nodes.address_of_disk(disk)
            if address is None or not nodes.is_healthy(disk, now):
                return []
            fragment_range = FragmentRange(disk, extent.chunk, extent.offset + first, last - first, crc)
            plan.append(SingleRead(address, fragment_range, now, deadline, replicas, queued_bytes, reader))
        return plan

    def new_attempt(self, n_bytes: int, now: float, deadline: Deadline) -> Attempt:
        """Return the deadline of a read of this size, after which other members are queried."""
        hedge = self._hedge
        if not hedge.may_spend:
            return Attempt(now, deadline, hedge.timeout.seconds)
        if n_bytes < BULK_BYTES_MIN:
            return Attempt(now, deadline, hedge.delay(n_bytes), 0.0)
        seconds = hedge.pause_seconds(n_bytes)
        return Attempt(now, deadline, seconds, seconds)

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
        if isinstance(outcome, DeadlineExceeded):
            self._hedge.try_spend()  # the retry is a hedge, and marks the node if it is late again
            if reads[0].range.length >= BULK_BYTES_MIN:  # It has had much more than the usual latency.
                self._nodes.note_late(reads[0].range.disk, self._caller.now())
            return results
        if isinstance(outcome, BlockStoreError):
            self._nodes.suspect(reads[0].range.disk, reads[0].sent)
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
        if reads[-1].queued_bytes:
            self._record_large_read(reads[-1], has_data=results[-1] is not None)
        return results

    def _record_large_read(self, read: SingleRead, *, has_data: bool) -> None:
        homes, now = self._nodes.homes, self._caller.now()
        if has_data:
            homes.on_read(read.range.disk, (now - read.sent) / read.queued_bytes, now)
        elif read.reader:
            homes.on_declined(region_of(read.range.chunk, read.range.offset), now)


def _is_in_one_extent(extents: Sequence[Extent], start: int, end: int) -> bool:
    return len(extents) == 1 and 0 <= start < end <= extents[0].length


async def _fill_missing[T](
    requests: Sequence[ValueRange],
    results: Sequence[bytes | None],
    read: Callable[[Sequence[ValueRange], Deadline], Awaitable[Sequence[T]]],
    deadline: Deadline,
) -> list[bytes | T]:
    """Replace each None in `results` by reading the corresponding request with `read`."""
    missing = [request for request, data in zip(requests, results, strict=True) if data is None]
    fetched = iter(await read(missing, deadline) if missing else ())
    return [next(fetched) if data is None else data for data in results]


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
