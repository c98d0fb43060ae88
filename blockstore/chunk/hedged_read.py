"""One read of several extents, which turns to further members when a node fails or lags.

A small read is hedged after the usual latency (`hedging.py`). A large one is hedged only if a shared
bottleneck does not explain the delay (`stragglers.py`). The first request stays pending in both cases.
"""

from __future__ import annotations

import logging
import math
import random
from collections import deque
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any

from blockstore.chunk.hedging import HedgeDelay
from blockstore.chunk.node_table import NodeTable
from blockstore.chunk.reader import ExtentRead, Member, MemberRead, SortMembers
from blockstore.chunk.stragglers import StragglerRule, Transfer
from blockstore.codec.messages import FragmentData, FragmentRange, ReadFragments
from blockstore.config import (
    APPEND_BYTES_MAX,
    ATTEMPT_SECONDS,
    BULK_BYTES_MIN,
    DISK_QUEUED_READS_MAX,
    STALL_SECONDS_MAX,
)
from blockstore.errors import BlockStoreError, DeadlineExceeded, ProtocolViolation, Unavailable
from blockstore.ids import DiskId, MiB
from blockstore.placement.homes import region_of
from blockstore.runtime.deadlines import Attempt, Deadline
from blockstore.runtime.interfaces import Address, Caller, Payload, RpcResponse, bulk_address

log = logging.getLogger(__name__)

RANGES_PER_MESSAGE_MAX = 1_024
"""About 50 KiB of header. Larger messages only delay the first response."""

IN_FLIGHT_BYTES_PER_NODE_MAX = 16 * MiB
"""The limit on one read's outstanding bytes per node, equal to a server's send buffer per connection."""

RANGE_BYTES_MIN = IN_FLIGHT_BYTES_PER_NODE_MAX // DISK_QUEUED_READS_MAX
"""What a small range counts for in that limit, so that one read alone cannot overflow a disk's queue."""

RECHECK_SECONDS = 0.1


def split_into_messages(sizes: Sequence[int]) -> Iterator[tuple[int, int]]:
    """Yield index ranges that group reads of the given sizes into messages within the response limits."""
    start = n_bytes = 0
    for index, size in enumerate(sizes):
        if index > start and (n_bytes + size > APPEND_BYTES_MAX or index - start == RANGES_PER_MESSAGE_MAX):
            yield start, index
            start, n_bytes = index, 0
        n_bytes += size
    if sizes:
        yield start, len(sizes)


class _ReadBatch:
    """A read message that is queued or in flight."""

    __slots__ = ("address", "hedge_at", "is_late", "member_reads", "n_bytes", "sent", "transfer", "weight")

    transfer: Transfer  # set when it is sent

    def __init__(self, address: Address, member_reads: list[MemberRead], n_bytes: int) -> None:
        self.address, self.member_reads, self.n_bytes = address, member_reads, n_bytes
        self.weight = max(n_bytes, len(member_reads) * RANGE_BYTES_MIN)
        self.sent = 0.0
        self.hedge_at = 0.0
        self.is_late = False


class HedgedRead:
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
        self._deadline: Deadline = 0.0
        self._is_bulk = False
        self._stragglers = StragglerRule()
        self.failed: ExtentRead | None = None
        """The read whose failure aborted the operation."""
        self._n_open = 0  # reads without a result
        self._newest_answered = 0.0  # latest send time among the answered requests
        self._in_flight: dict[_ReadBatch, None] = {}  # in send order
        self._in_flight_bytes: dict[Address, int] = {}
        self._queued: dict[Address, deque[_ReadBatch]] = {}

    async def run(self, reads: list[ExtentRead], n_bytes: int, deadline: Deadline) -> None:
        """Return when every read has its result. `n_bytes` is their total size."""
        self._deadline, self._is_bulk = deadline, n_bytes >= BULK_BYTES_MIN
        self._n_open = len(reads)
        try:
            self._send_next_requests(reads, is_late=False, may_probe=True)
            while self._n_open:
                completed = await self._flight.next(self._next_wakeup())
                self._now = self._caller.now()
                if completed is not None:
                    self._on_response(*completed)
                elif self._now >= float(deadline):
                    raise self._timeout_error(next(read for read in reads if read.result is None))
                else:
                    self._hedge_late()
        finally:
            for batch in self._in_flight:
                # slower than others, not just overload
                if batch.is_late and batch.sent < self._newest_answered:
                    self._nodes.note_late(batch.member_reads[0].disk, self._now)
                    if self._is_bulk and batch.transfer.attempt.has_moved:
                        self._nodes.note_slow(batch.member_reads[0].disk, self._now)
                batch.transfer.attempt.abandon()
            self._flight.abandon()
            for batches in (self._in_flight, *self._queued.values()):
                for batch in batches:
                    self._note_load(batch, -1)

    def _next_wakeup(self) -> float:
        """Return the earliest hedge time or the deadline, whichever comes first."""
        until = float(self._deadline)
        for batch in self._in_flight:
            if batch.hedge_at < until:
                until = batch.hedge_at
        return until

    # --- requests

    def _send_next_requests(
        self, reads: Sequence[ExtentRead], *, is_late: bool, may_probe: bool = False
    ) -> None:
        """Send the next requests of these reads, batched by node."""
        by_address: dict[Address, list[MemberRead]] = {}
        unknown: list[MemberRead] = []
        for read in reads:
            avoided = by_address if len(by_address) == 1 and read is reads[-1] else ()
            member_reads = read.next_requests(is_late, self._select_order(read, avoided), self._is_healthy)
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
                raise self._timeout_error(read) if self._now >= float(self._deadline) else read.failure()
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

    def _select_order(self, read: ExtentRead, avoided: Collection[Address]) -> SortMembers:
        """Return the order of a read's members. A large read of a replica starts at its home."""
        n_bytes = read.end - read.start
        if n_bytes < BULK_BYTES_MIN or read.placement.k > 1:
            return self._in_order
        region = region_of(read.extent.chunk, read.extent.offset + read.start)
        first, _ = self._nodes.choose_for_large_read(
            read.placement.disks, region, n_bytes, self._now, self._rng, avoided
        )
        return lambda members: sorted(self._in_order(members), key=lambda member: member[1] != first)

    def _is_healthy(self, disk: DiskId) -> bool:
        return self._nodes.is_healthy(disk, self._now)

    def _claim_probe(self, disk: DiskId) -> bool:
        return self._nodes.claim_probe(disk, self._now)

    def _send(self, address: Address, member_reads: list[MemberRead]) -> None:
        """Queue the reads for a node in batches and send those that fit its in-flight limit."""
        queued = self._queued.setdefault(address, deque())
        sizes = [member_read.end - member_read.start for member_read in member_reads]
        for first, last in split_into_messages(sizes):
            queued.append(_ReadBatch(address, member_reads[first:last], sum(sizes[first:last])))
        self._start_queued(address)

    def _start_queued(self, address: Address) -> None:
        """Send a node's queued batches until its limit of in-flight bytes is reached."""
        queued = self._queued.get(address)
        in_flight_bytes = self._in_flight_bytes.get(address, 0)
        while queued and (
            not in_flight_bytes or in_flight_bytes + queued[0].weight <= IN_FLIGHT_BYTES_PER_NODE_MAX
        ):
            batch = queued.popleft()
            if batch.is_late and all(
                member_read.read.result is not None for member_read in batch.member_reads
            ):
                self._note_load(batch, -1)
                continue
            in_flight_bytes += batch.weight
            batch.sent = self._now
            batch.hedge_at = self._now + self._hedge.delay(batch.n_bytes)
            seconds = STALL_SECONDS_MAX if self._is_bulk else self._hedge.timeout.seconds
            attempt, disk = Attempt(self._now, self._deadline, seconds, seconds), batch.member_reads[0].disk
            queue_bytes = self._nodes.load_bytes(disk) - sum([later.n_bytes for later in queued])
            batch.transfer = Transfer(
                address, self._nodes.distance(disk), max(1, batch.n_bytes, queue_bytes), attempt
            )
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
            target = bulk_address(address) if self._is_bulk else address
            self._flight.start(batch, target, ReadFragments(ranges), (), attempt)
        self._in_flight_bytes[address] = in_flight_bytes

    def _hedge_late(self) -> None:
        """Hedge overdue requests while the budget lasts."""
        for batch in list(self._in_flight):
            if batch.hedge_at > self._now:
                continue
            batch.hedge_at = self._now + RECHECK_SECONDS if self._is_bulk else math.inf
            if not batch.is_late and self._should_hedge(batch):
                batches = [batch, *(later for later in self._queued[batch.address] if not later.is_late)]
                for late in batches:
                    late.is_late = True
                reads = _distinct(member_read.read for late in batches for member_read in late.member_reads)
                self._send_next_requests([read for read in reads if read.result is None], is_late=True)

    def _should_hedge(self, batch: _ReadBatch) -> bool:
        """Return True if an overdue request is hedged now, and charge the budget for it."""
        if not self._is_bulk:
            return self._hedge.try_spend()
        pending = [other.transfer for other in self._in_flight if not other.is_late]
        return self._stragglers.is_straggler(batch.transfer, pending, self._now) and (
            self._hedge.try_spend() or self._now - batch.sent > ATTEMPT_SECONDS
        )

    # --- responses

    def _on_response(self, batch: Any, outcome: RpcResponse | BlockStoreError) -> None:
        """Pass a batch's outcome to its reads and send further requests for incomplete ones."""
        assert isinstance(batch, _ReadBatch)
        del self._in_flight[batch]
        self._in_flight_bytes[batch.address] -= batch.weight
        self._note_load(batch, -1)
        pending = [member_read.read for member_read in batch.member_reads if member_read.read.result is None]
        if isinstance(outcome, RpcResponse):
            self._payloads.append(outcome.payload)
            self._stragglers.on_completed(batch.transfer, self._now)
            self._hedge.timeout.on_response(self._now - batch.sent)
            self._newest_answered = max(self._newest_answered, batch.sent)
            if self._now - batch.sent <= self._hedge.delay(batch.n_bytes):
                for member_read in batch.member_reads:
                    if member_read.is_probe:
                        self._nodes.note_probe_answered(member_read.disk)
            self._hedge.on_read(batch.n_bytes, self._now - batch.sent)
            self._nodes.note_batch(batch.member_reads[0].disk, self._now - batch.sent)
            if (last := batch.member_reads[-1]).end - last.start >= BULK_BYTES_MIN:
                seconds_per_byte = (self._now - batch.sent) / batch.transfer.queue_bytes
                self._nodes.homes.on_read(last.disk, seconds_per_byte, self._now)
            self._take(batch, outcome)
        else:
            if isinstance(outcome, DeadlineExceeded) and not self._is_bulk:
                self._hedge.timeout.on_timeout(batch.transfer.attempt)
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
