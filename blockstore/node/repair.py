"""Fragment repair on a node, at the request of volume owners.

`volume/chunks/repair.py` decides what to repair. The node pulls the data itself, one piece at a time: a
replica from one member, or a shard from any k others. All nodes thus repair a failed disk in parallel,
without a bottleneck, and each byte is read once. If a source is damaged too, the range is bisected, because
each part may be intact on a different member.

The node pauses between pieces to protect client latency (`throttle.py`), unless one more failure could lose
data. An interrupted repair resumes when it is requested again (`rebuild.py`).
"""

from __future__ import annotations

import logging
import math
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial

import trio

from blockstore.bounded_cache import BoundedDict
from blockstore.codec.checksum import crc32c
from blockstore.codec.erasure import erasure_code
from blockstore.codec.messages import (
    CompareFragments,
    FragmentComparison,
    FragmentData,
    FragmentRange,
    FragmentSpec,
    Ok,
    ReadFragments,
    RepairFragment,
)
from blockstore.codec.parity_check import find_inconsistent_shards
from blockstore.config import PIECE_BYTES
from blockstore.errors import (
    BlockStoreError,
    Busy,
    Corrupt,
    NotFound,
    QuorumLost,
    StaleEpoch,
)
from blockstore.ids import ChunkId, DiskId, MiB
from blockstore.metrics import Metric, counter, gauge
from blockstore.node.disk.fragment import Fragment
from blockstore.node.disk.fragment_store import FragmentStore
from blockstore.node.throttle import BackgroundThrottle
from blockstore.runtime.deadlines import Attempt, SoftDeadline
from blockstore.runtime.handler_errors import fail_call
from blockstore.runtime.interfaces import Address, Buffer, Caller, IncomingCall, RpcResponse, bulk_address
from blockstore.runtime.roles import authorize_call

log = logging.getLogger("blockstore.node")

REPAIRS_MAX = 4
"""Concurrent repairs per node. More would only compete for its disks and network."""
READ_BYTES = MiB
"""The size of one read from a source. A repair holds k of them in memory."""
READ_SECONDS = 5.0
"""How long a read may make no progress. No client waits, and a busy disk has not failed."""
RESUME_SECONDS = 30.0
"""How long the partial result of a failed repair is kept for a retry. Owners cannot see or delete it."""


class FragmentRepairer:
    """The repair service for all disks of a node."""

    def __init__(
        self,
        disks: Mapping[DiskId, FragmentStore],
        caller: Caller,
        address_of_disk: Callable[[DiskId], Address | None],
        pace: BackgroundThrottle,
    ) -> None:
        self.read_bytes = self.needed_bytes = self.written_bytes = 0
        """Totals since startup: bytes read, the minimum that was necessary, and bytes written."""
        self._disks, self._caller, self._address_of_disk = disks, caller, address_of_disk
        self._throttle = pace
        self._in_progress: dict[tuple[DiskId, ChunkId], tuple[FragmentSpec, list[IncomingCall]]] = {}
        self._scopes: dict[tuple[DiskId, ChunkId], trio.CancelScope] = {}
        self._failed: dict[tuple[DiskId, ChunkId], RepairFragment] = {}
        """The last request of each failed repair whose partial result waits for a retry."""
        self._progress = BoundedDict[ChunkId, SoftDeadline](1_024)
        """The progress of the reads for each chunk, as deadlines that never expire."""
        self._nursery: trio.Nursery | None = None
        self._throttle_lock = trio.Lock()
        """Serializes pieces of work while repairs are throttled."""
        self._strain = 0.0
        """The highest strain that sources have reported since the last piece."""

    def metrics(self) -> Iterator[Metric]:
        """Yield the Prometheus metrics of fragment repair."""
        n = len(self._in_progress)
        yield gauge("repairs", "Number of fragments that this node is rebuilding.", n)
        yield counter("repair_read_bytes_total", "Bytes read from other disks for repairs.", self.read_bytes)
        yield counter(
            "repair_needed_bytes_total",
            "Bytes that the repairs would have read if they had read only the necessary data.",
            self.needed_bytes,
        )
        yield counter("repair_written_bytes_total", "Bytes written by repairs.", self.written_bytes)

    async def run(self) -> None:
        """Host repair tasks until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            try:
                await trio.sleep_forever()
            finally:
                self._nursery = None

    def abort(self, disk: DiskId) -> None:
        """Fail the repairs on a disk that is taken out of service, whose I/O may never complete."""
        for (target, _), scope in self._scopes.items():
            if target == disk:
                scope.cancel()

    def handle(self, call: IncomingCall) -> bool:
        """Accept a repair or comparison request, or return False for any other message.

        The response is sent when the work is done.
        """
        message = call.message
        if not isinstance(message, RepairFragment | CompareFragments):
            return False
        if not authorize_call(call, ("node",)):
            return True
        call.payload.release()
        if isinstance(message, CompareFragments):
            if self._nursery is None:
                call.fail(Busy("this node is starting or stopping"))
            else:
                self._nursery.start_soon(self._serve_comparison, call, message)
            return True
        key = (message.disk, message.chunk)
        active = self._in_progress.get(key)
        if active is not None and active[0] == message.create:  # a retry after a timeout
            active[1].append(call)
        elif active is not None or self._nursery is None or len(self._in_progress) >= REPAIRS_MAX:
            call.fail(Busy(f"other repairs are in progress on disk {message.disk}"))
        else:
            self._in_progress[key] = (message.create, [call])
            self._failed.pop(key, None)
            self._nursery.start_soon(self._serve, message)
        return True

    def find_progress(self, message: RepairFragment | CompareFragments) -> float:
        """Return when the work for a pending request last advanced."""
        progress = self._progress.get(message.chunk)
        return -math.inf if progress is None else progress.moved_at

    async def _serve(self, message: RepairFragment) -> None:
        """Run a repair and answer all calls that wait for it."""
        key = (message.disk, message.chunk)
        error: BlockStoreError | None = None
        try:
            with self._scopes.setdefault(key, trio.CancelScope()) as scope:
                await self._repair(message)
            if scope.cancelled_caught:
                error = Busy(f"disk {message.disk} was taken out of service")
        except BlockStoreError as repair_error:
            error = repair_error
            log.info("fragment_not_repaired disk=%d chunk=%s why=%s", *key, error)
        del self._scopes[key]
        for call in self._in_progress.pop(key)[1]:
            if error is None:
                call.respond(Ok())
            else:
                call.fail(error)
        if error is not None and not scope.cancelled_caught:
            await self._discard_unless_resumed(message)

    async def _discard_unless_resumed(self, message: RepairFragment) -> None:
        """Free the space of a failed repair unless another attempt starts within `RESUME_SECONDS`."""
        key, disk = (message.disk, message.chunk), self._disks.get(message.disk)
        if disk is None or not disk.rebuilds.is_unfinished(message.chunk):
            return
        self._failed[key] = message
        await self._caller.sleep(RESUME_SECONDS)
        if self._failed.get(key) is message:
            del self._failed[key]
            if self._disks.get(message.disk) is disk:
                disk.rebuilds.forget(message.chunk)

    async def _repair(self, message: RepairFragment) -> None:
        """Rebuild a fragment piece by piece, throttled unless the repair is urgent."""
        disk = self._disks.get(message.disk)
        if disk is None:
            raise NotFound(f"disk {message.disk} on this node", "disk", str(message.disk))
        begin = partial(
            disk.begin_rebuild,
            message.chunk,
            message.epoch,
            message.create,
            message.length,
            force=message.discard_existing,
        )
        fragment = await _await_callback(begin)
        if fragment is None:
            return
        fragment.is_atomic = message.is_atomic
        while fragment.length < message.length:
            if message.is_urgent or not self._throttle.pause_factor:
                await self._repair_piece(message, disk, fragment)
            else:
                async with self._throttle_lock:
                    await self._caller.sleep(await self._repair_piece(message, disk, fragment))
        await _await_callback(partial(disk.end_rebuild, fragment, message.epoch, message.length))
        log.info("fragment_repaired disk=%d chunk=%s bytes=%d", message.disk, message.chunk, message.length)

    async def _repair_piece(self, message: RepairFragment, disk: FragmentStore, fragment: Fragment) -> float:
        """Repair the next piece, and return how long to pause afterwards."""
        if message.epoch < (highest := disk.highest_epoch(message.chunk.volume)):
            raise StaleEpoch(message.chunk.volume, message.epoch, highest)  # The new owner can resume it.
        began, start = self._caller.now(), fragment.length
        data = await self._fetch(message, start, min(start + READ_BYTES, message.length))
        await self._append(disk, fragment, data)
        self.needed_bytes += message.create.k * len(data)
        return self._pause_after(began)

    def _pause_after(self, began: float) -> float:
        """Return the seconds to pause after work that started at `began`, and reset the strain."""
        now, strain, self._strain = self._caller.now(), self._strain, 0.0
        return self._throttle.pause_after(now - began, now, strain)

    async def _append(self, disk: FragmentStore, fragment: Fragment, data: Buffer) -> None:
        """Append rebuilt data to the fragment and count its bytes."""
        await _await_callback(partial(disk.rebuilds.append, fragment, memoryview(data)))
        self.written_bytes += len(data)

    # --- consistency check across fragments

    async def _serve_comparison(self, call: IncomingCall, message: CompareFragments) -> None:
        """Compare a chunk's fragments and answer the call with the result or error."""
        try:
            call.respond(FragmentComparison(await self._compare(message)))
        except Exception as error:
            fail_call(call, error)

    async def _compare(self, message: CompareFragments) -> tuple[int, ...]:
        """Return the shards that are inconsistent with the others, raising an error if one is unreadable."""
        k, m, members = message.k, message.m, list(enumerate(message.sources))
        for start in range(0, message.length, READ_BYTES):
            async with self._throttle_lock:
                began, end = self._caller.now(), min(start + READ_BYTES, message.length)
                pieces, error = await self._read_members(message.chunk, members, k + m, start, end)
                if len(pieces) < k + m:
                    raise error
                inconsistent = find_inconsistent_shards(k, m, [pieces[shard] for shard in range(k + m)])
                if inconsistent:
                    return inconsistent
                await self._caller.sleep(self._pause_after(began))
        return ()

    # --- reading from other members

    async def _fetch(self, message: RepairFragment, start: int, end: int) -> Buffer:
        """Fetch or reconstruct bytes [start, end) of the fragment.

        Raises `QuorumLost` or `Corrupt` if too few members have them.
        """
        k, target_shard = message.create.k, message.create.shard_index
        copies = [disk for disk in message.sources if disk] if k == 1 else [message.sources[target_shard]]
        failure: BlockStoreError = QuorumLost(f"Chunk {message.chunk}", 0, k)
        for disk in copies:
            if disk and disk != message.disk:
                try:
                    data = await self._read(disk, message.chunk, start, end)
                    self.read_bytes += len(data)
                    return data
                except BlockStoreError as error:
                    if not isinstance(failure, Corrupt):  # `Corrupt` takes precedence, as parts may be intact
                        failure = error
        if k > 1:
            members = [
                (shard, disk) for shard, disk in enumerate(message.sources) if disk and shard != target_shard
            ]
            shards, failure = await self._read_members(message.chunk, members, k, start, end)
            self.read_bytes += len(shards) * (end - start)
            if len(shards) == k:
                return erasure_code(k, message.create.m).reconstruct(shards, [target_shard])[0]
        if end - start <= PIECE_BYTES or not isinstance(failure, Corrupt):
            raise failure
        middle = (start + end) // 2 // PIECE_BYTES * PIECE_BYTES
        if not start < middle < end:
            middle = (start + end) // 2
        first = await self._fetch(message, start, middle)
        return b"".join((first, await self._fetch(message, middle, end)))

    async def _read(self, disk: DiskId, chunk: ChunkId, start: int, end: int) -> bytes:
        """Fetch and verify a fragment range from the node that has the disk."""
        address = self._address_of_disk(disk)
        if address is None:
            raise QuorumLost(f"Disk {disk}", 0, 1)
        response = await self._caller.call(*self._read_request(address, disk, chunk, start, end))
        return self._verify_response(response, disk, end - start)

    def _read_request(
        self, address: Address, disk: DiskId, chunk: ChunkId, start: int, end: int
    ) -> tuple[Address, ReadFragments, tuple[()], Attempt]:
        """Return the RPC arguments for a repair read of a fragment range."""
        ranges = (FragmentRange(disk, chunk, start, end - start),)
        now = self._caller.now()
        if (progress := self._progress.get(chunk)) is None:
            self._progress.keep(chunk, progress := SoftDeadline(now, math.inf))
        if start:  # The bytes before it are done.
            progress.restart(now)
        return bulk_address(address), ReadFragments(ranges, True), (), Attempt(now, progress, READ_SECONDS)

    def _verify_response(self, response: RpcResponse, disk: DiskId, n_bytes: int) -> bytes:
        """Return the verified data of a read response and record the sender's strain."""
        message, data = response.message, bytes(response.payload.view)
        response.payload.release()
        if not isinstance(message, FragmentData):
            raise Corrupt(f"The response from disk {disk}", "it contains no fragment data")
        if message.failed:
            failed = next(iter(message.failed.values()))
            raise failed.to_error()
        if len(data) != n_bytes or crc32c(data) != message.crcs[0]:
            raise Corrupt(f"The response from disk {disk}", "checksum mismatch")
        self._strain = max(self._strain, message.strain)
        return data

    async def _read_members(
        self, chunk: ChunkId, members: Iterable[tuple[int, DiskId]], n_needed: int, start: int, end: int
    ) -> tuple[dict[int, Buffer], BlockStoreError]:
        """Read a range from up to `n_needed` members.

        Return the shards and the error that explains any shortfall.
        """
        untried = deque(members)
        shards: dict[int, Buffer] = {}
        failure: BlockStoreError = QuorumLost(f"Chunk {chunk}", len(untried), n_needed)
        flight = self._caller.call_group()
        n_in_flight = 0
        try:
            while len(shards) < n_needed:
                while untried and len(shards) + n_in_flight < n_needed:
                    shard, disk = untried.popleft()
                    address = self._address_of_disk(disk)
                    if address is not None:
                        flight.start((shard, disk), *self._read_request(address, disk, chunk, start, end))
                        n_in_flight += 1
                if not n_in_flight:
                    break
                completed = await flight.next(math.inf)
                assert completed is not None, "each has its deadline"
                n_in_flight -= 1
                (shard, disk), outcome = completed
                try:
                    if isinstance(outcome, BlockStoreError):
                        raise outcome
                    shards[shard] = self._verify_response(outcome, disk, end - start)
                except BlockStoreError as error:
                    if not isinstance(failure, Corrupt):
                        failure = error
        finally:
            flight.abandon()
        return shards, failure


async def _await_callback[T](start: Callable[[Callable[[T | BlockStoreError], None]], None]) -> T:
    """Call `start` with a callback, and return the callback's argument or raise it if it is an error."""
    done = trio.Event()
    outcomes: list[T | BlockStoreError] = []

    def on_done(outcome: T | BlockStoreError) -> None:
        outcomes.append(outcome)
        done.set()

    start(on_done)
    await done.wait()
    if isinstance(outcomes[0], BlockStoreError):
        raise outcomes[0]
    return outcomes[0]
