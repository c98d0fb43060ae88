"""The RPC server for the fragment messages of `codec/messages.py`.

`handle` runs in the trio thread and never blocks; operations that must wait respond from a callback. A fence
applies to the entire node and is acknowledged once at least one disk has stored it durably. A disk whose
fence file has failed accepts no more writes, and at the next start each disk adopts the fences of the others.
No response claims that a missing disk lacks a fragment.

Nodes own volumes and are trusted to state their epoch. Clients are not: a client may append only to chunks
for which it holds an owner's grant token, and only under the chunk's own epoch. A client can therefore never
raise a fence or modify a journal.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import partial
from typing import Any, NamedTuple

from blockstore import config
from blockstore.codec.checksum import crc32c
from blockstore.codec.grant import is_granted
from blockstore.codec.messages import (
    UNKNOWN_CRC,
    AppendFragment,
    ConfirmDisk,
    DeleteFragment,
    ExchangeSpace,
    Failed,
    Fence,
    Fenced,
    FindFragments,
    FragmentAppended,
    FragmentData,
    FragmentList,
    FragmentRange,
    FragmentState,
    ListFragments,
    LocateFragment,
    Ok,
    ReadFragments,
    SealFragment,
    SpaceStates,
)
from blockstore.control.health.impairments import STALLED_SECONDS
from blockstore.errors import (
    BlockStoreError,
    Busy,
    DiskFailed,
    InvalidRequest,
    NotFound,
    PermissionDenied,
    StaleEpoch,
    Unavailable,
)
from blockstore.ids import DiskId, KiB, VolumeId
from blockstore.node.append_queue import LARGE_BYTES_MIN, AppendQueue
from blockstore.node.disk.fragment_reads import TakeBuffer, fresh_buffer
from blockstore.node.disk.fragment_store import FragmentStore
from blockstore.node.throttle import BackgroundThrottle
from blockstore.placement.homes import HotRegions, region_of
from blockstore.runtime.buffers import BufferPool
from blockstore.runtime.interfaces import Clock, IncomingCall, Payload, Peer
from blockstore.runtime.roles import authorize_call

RANGES_MAX = 4_096
"""The limit on ranges per read. Each adds some bytes to the response, which must fit in one frame."""

POOLED_BYTES_MIN = 64 * KiB
"""Reads of at least this size use pooled buffers. Smaller buffers are cheaper to allocate than to pool."""

WRITER_ROLES = ("node", "admin", "write", "edit")
_ROLES: dict[type[Any], tuple[str, ...]] = {
    AppendFragment: WRITER_ROLES,
    ReadFragments: ("node", "admin", "write", "edit", "read", "mirror"),
    LocateFragment: ("node", "admin", "write", "edit", "read", "mirror"),
    Fence: ("node",),
    SealFragment: ("node",),
    DeleteFragment: ("node",),
    ListFragments: ("node", "admin"),
    FindFragments: ("node", "admin"),
    ConfirmDisk: ("node",),
    ExchangeSpace: ("node",),
}


def highest_epochs(disks: Iterable[FragmentStore]) -> dict[VolumeId, int]:
    """Return the highest epoch of every volume that any of the disks knows."""
    highest = dict[VolumeId, int]()
    for disk in disks:
        for volume, epoch in disk.all_highest().items():
            highest[volume] = max(epoch, highest.get(volume, 0))
    return highest


def _find_stall(disk: FragmentStore) -> Unavailable | None:
    """Return the error for appends to a disk that completes no writes, or None."""
    seconds = disk.write_stall_seconds
    if seconds < STALLED_SECONDS:
        return None
    return Unavailable(f"disk {disk.disk_id} has completed no write for {seconds:.0f} s")


class FragmentServer:
    def __init__(
        self,
        disks: Mapping[DiskId, FragmentStore],
        clock: Clock,
        grant_key: Callable[[], bytes] = lambda: b"",
        pace: BackgroundThrottle | None = None,
        needed_volumes: Callable[[], Collection[VolumeId]] = lambda: (VolumeId(0),),
        pool: BufferPool | None = None,
        missing: Collection[DiskId] = (),
    ) -> None:
        """Initialize the server, which reports client latencies to `pace`.

        `needed_volumes` returns the volumes that may still need the content of unreadable slots. The default
        is a volume that never confirms. `missing` holds the node's disks that are not in `disks`.
        """
        self.disks = disks
        self.defer_append: Callable[[IncomingCall, AppendFragment], bool] = lambda _call, _append: False
        """Returns True if it has taken over a client's append, which it passes to `handle` later."""
        self._throttle = BackgroundThrottle() if pace is None else pace
        self._clock = clock
        self._hot_regions = HotRegions()
        self._missing = missing
        self._grant_key = grant_key
        self._needed_volumes = needed_volumes
        self._pool = BufferPool() if pool is None else pool
        self._queues: dict[DiskId, tuple[FragmentStore, AppendQueue]] = {}
        self._handlers: dict[type[Any], Callable[[IncomingCall, Any], None]] = {
            AppendFragment: self._append,
            ReadFragments: self._read,
            LocateFragment: self._locate,
            Fence: self._fence,
            SealFragment: self._seal,
            DeleteFragment: self._delete,
            ListFragments: self._list,
            FindFragments: self._find,
            ConfirmDisk: self._confirm,
            ExchangeSpace: self._exchange_space,
        }
        highest = highest_epochs(disks.values())
        for disk in disks.values():
            disk.adopt_fences(highest)

    def handle(self, call: IncomingCall) -> bool:
        """Handle a fragment message, responding now or later, or return False for any other message."""
        message: object = call.message
        kind = type(message)
        handler = self._handlers.get(kind)
        if handler is None:
            return False
        if not authorize_call(call, _ROLES[kind]):
            return True
        if kind is not AppendFragment:
            call.payload.release()
        handler(call, message)
        return True

    def check_append(self, peer: Peer, message: AppendFragment, n_bytes: int) -> FragmentStore:
        """Return the disk of an append, or raise if the append is invalid or not authorized."""
        disk = self.disks.get(message.disk)
        if disk is None:
            raise self._no_disk(message.disk)
        if n_bytes > config.APPEND_BYTES_MAX:
            raise InvalidRequest(
                f"Invalid request from the client: an append can be at most {config.APPEND_BYTES_MAX} bytes."
            )
        if peer.role != "node" and not self._is_granted(peer, message):
            target = f"chunk {message.chunk} in epoch {message.epoch}"
            raise PermissionDenied(f"{str(peer).capitalize()} is not authorized to write to {target}.")
        return disk

    def _append(self, call: IncomingCall, message: AppendFragment) -> None:
        """Validate and authorize an append, then pass it to its disk."""
        payload = call.payload
        n_bytes = len(payload)
        try:
            disk = self.check_append(call.peer, message, n_bytes)
        except BlockStoreError as error:
            payload.release()
            call.fail(error)
            return
        if message.grant and self.defer_append(call, message):
            return
        store, queue = self._queues.get(message.disk, (None, None))
        if store is not disk or queue is None:  # The I/O of a disk that was detached may never end.
            queue = AppendQueue(self._clock.now)
            self._queues[message.disk] = disk, queue
        if n_bytes < LARGE_BYTES_MIN and message.chunk not in queue.chunks:
            self._start_append(disk, call)
        elif queue.is_full:
            payload.release()
            call.fail(Busy(f"the write queue of disk {message.disk} is full"))
        elif queue.chunks and (stall := _find_stall(disk)):
            payload.release()
            call.fail(stall)
        else:
            queue.submit(message.chunk, n_bytes, partial(self._start_queued, disk, call))

    def _start_queued(self, disk: FragmentStore, call: IncomingCall, on_ended: Callable[[], None]) -> None:
        """Start an append that may have waited, unless its disk was detached meanwhile."""
        if self.disks.get(disk.disk_id) is disk:
            self._start_append(disk, call, on_ended)
        else:
            call.payload.release()
            call.fail(self._no_disk(disk.disk_id))
            on_ended()

    def _start_append(
        self, disk: FragmentStore, call: IncomingCall, on_ended: Callable[[], None] | None = None
    ) -> None:
        """Pass an append to its disk, and answer the call when the append has ended."""
        message: AppendFragment = call.message
        payload, began = call.payload, self._clock.now()

        def done(outcome: int | BlockStoreError) -> None:
            """Release the payload, record the latency and answer the call."""
            payload.release()
            now = self._clock.now()
            self._throttle.on_request(now - began, now)
            if isinstance(outcome, int):
                call.respond(FragmentAppended(outcome))
            else:
                call.fail(outcome)
            if on_ended is not None:
                on_ended()

        spec, is_client = message.create, call.peer.role != "node"
        vital = spec is not None and spec.capacity <= config.RESERVE_CHUNK_BYTES and not is_client
        disk.append(
            message.chunk,
            message.epoch,
            message.offset,
            payload.view,
            message.crc,
            spec,
            done,
            vital,
            is_client,
        )

    def _exchange_space(self, call: IncomingCall, message: ExchangeSpace) -> None:
        states = (
            disk.allocator.workspace.exchange(message.node, offer, self._clock.now())
            for offer in message.offers
            if (disk := self.disks.get(offer.disk)) is not None
        )
        call.respond(SpaceStates(tuple(states)))

    def find_progress(self, message: AppendFragment | ReadFragments) -> float:
        """Return when the disks of a pending request last advanced. Raise for an append to a stalled disk."""
        if isinstance(message, ReadFragments):
            disks = filter(None, map(self.disks.get, {part.disk for part in message.ranges}))
            idle = min((disk.idle_seconds(of_reads=True) for disk in disks), default=math.inf)
        elif (disk := self.disks.get(message.disk)) is None:
            raise self._no_disk(message.disk)
        elif error := _find_stall(disk):
            raise error
        else:
            idle = disk.idle_seconds(of_reads=False)
        # The disk has its own clock, so an old time would not convert to the same number twice.
        return self._clock.now() - idle if idle < 2 * config.STALL_CHECK_SECONDS else -math.inf

    def _is_granted(self, peer: Peer, message: AppendFragment) -> bool:
        """Return True if the append is in the chunk's own epoch and has the peer's valid grant."""
        chunk = message.chunk
        return message.epoch == chunk.epoch and is_granted(
            self._grant_key(), chunk, peer.fingerprint, message.grant
        )

    def _read(self, call: IncomingCall, message: ReadFragments) -> None:
        """Read the requested ranges and respond with the data or error of each."""
        ranges = message.ranges
        if message.reader and len(ranges) == 1:
            region = region_of(ranges[0].chunk, ranges[0].offset)
            if self._hot_regions.should_decline(region, message.reader):
                call.respond(FragmentData((0,), {0: Failed.of(Busy("many clients read this range"))}))
                return
        if len(ranges) == 1 and not message.for_repair and self._read_one(call, ranges[0]):
            return
        if (
            len(ranges) > RANGES_MAX
            or sum(max(0, fragment_range.length) for fragment_range in ranges)
            > config.FRAME_PAYLOAD_BYTES_MAX
        ):
            call.fail(
                InvalidRequest("Invalid request from the client: the read exceeds the maximum response size.")
            )
            return
        buffers = _Buffers(self._pool)
        strain = self._throttle.on_remote_work(self._clock.now()) if message.for_repair else 0.0
        results: list[VerifiedRange | BlockStoreError | None] = []
        waiting = list[int]()
        for position, fragment_range in enumerate(ranges):
            disk = self.disks.get(fragment_range.disk)
            try:
                if disk is None:
                    raise self._no_disk(fragment_range.disk)
                data = _read_now(disk, fragment_range, buffers.take)
            except BlockStoreError as error:
                results.append(error)
                continue
            if data is None:
                waiting.append(position)
            results.append(data)
        if not waiting:
            _respond_to_read(call, results, buffers, strain)
            return
        n_pending = len(waiting)
        began = self._clock.now()

        def one_done(position: int, outcome: memoryview | BlockStoreError) -> None:
            nonlocal n_pending
            results[position] = (
                outcome if isinstance(outcome, BlockStoreError) else VerifiedRange(outcome, crc32c(outcome))
            )
            n_pending -= 1
            if n_pending == 0:
                # Nodes read for repair, packing and merging, or for clients whose total wait is longer.
                if call.peer.role != "node":
                    now = self._clock.now()
                    self._throttle.on_request(now - began, now)
                _respond_to_read(call, results, buffers, strain)

        for position in waiting:
            fragment_range = ranges[position]
            self.disks[fragment_range.disk].reads.submit_read(
                fragment_range.chunk,
                fragment_range.offset,
                fragment_range.length,
                partial(one_done, position),
            )

    def _read_one(self, call: IncomingCall, fragment_range: FragmentRange) -> bool:
        """Serve the common single-range read, or return False if it needs the general path."""
        disk = self.disks.get(fragment_range.disk)
        if disk is None or fragment_range.length > config.FRAME_PAYLOAD_BYTES_MAX:
            return False
        buffers = _Buffers(self._pool)
        try:
            result = _read_now(disk, fragment_range, buffers.take)
        except BlockStoreError as error:
            buffers.release()
            call.respond(FragmentData((0,), {0: Failed.of(error)}))
            return True
        if result is None:
            buffers.release()
            return False
        call.respond(FragmentData((result.crc,)), (result.data,), buffers.on_sent)
        return True

    def _locate(self, call: IncomingCall, message: LocateFragment) -> None:
        """Respond with the location of a fragment on its disk."""
        disk = self.disks.get(message.disk)
        if disk is None:
            call.fail(self._no_disk(message.disk))
        else:
            disk.reads.locate(message.chunk, partial(_respond_with, call))

    def _fence(self, call: IncomingCall, message: Fence) -> None:
        """Fence the volume on every disk and respond with the states of the listed fragments."""
        highest = max((disk.highest_epoch(message.volume) for disk in self.disks.values()), default=0)
        if message.epoch < highest:
            call.fail(StaleEpoch(message.volume, message.epoch, highest))
            return
        states = list[FragmentState]()
        n_pending, n_fenced = len(self.disks), 0
        failed: BlockStoreError | None = None
        searched = tuple(self.disks)
        if not searched and self._missing:  # A fence needs a disk.
            call.fail(self._no_disk(min(self._missing)))
            return

        def one_done(disk: FragmentStore, outcome: tuple[FragmentState, ...] | BlockStoreError) -> None:
            """Collect one disk's outcome and respond after the last disk."""
            nonlocal n_pending, n_fenced, failed
            n_pending -= 1
            if isinstance(outcome, BlockStoreError):
                failed = outcome
                # The disk accepts no writes, so these states are final.
                states.extend(disk.inventory.states(message.chunks))
            else:
                n_fenced += 1
                states.extend(outcome)
            if n_pending == 0:
                if n_fenced or failed is None:
                    call.respond(Fenced(tuple(states), searched))
                else:
                    call.fail(failed)

        if not self.disks:
            call.respond(Fenced((), searched))
        for disk in self.disks.values():
            disk.fence(message.volume, message.epoch, message.chunks, partial(one_done, disk))

    def _seal(self, call: IncomingCall, message: SealFragment) -> None:
        """Seal a fragment and answer the call."""
        disk = self.disks.get(message.disk)
        if disk is None:
            call.fail(self._no_disk(message.disk))
        else:
            disk.seal(message.chunk, message.epoch, message.length, partial(_respond_ok, call))

    def _delete(self, call: IncomingCall, message: DeleteFragment) -> None:
        """Delete a fragment and answer the call."""
        disk = self.disks.get(message.disk)
        if disk is None:
            call.fail(self._no_disk(message.disk))
        else:
            disk.delete(message.chunk, message.epoch, partial(_respond_ok, call), has_moved=message.has_moved)

    def _list(self, call: IncomingCall, message: ListFragments) -> None:
        """Respond with one page of a disk's fragment states."""
        disk = self.disks.get(message.disk)
        if disk is None:
            call.fail(self._no_disk(message.disk))
            return
        states, complete = disk.inventory.page(
            message.after, min(message.limit, 10_000), message.volume or None
        )
        call.respond(FragmentList(states, complete))

    def _find(self, call: IncomingCall, message: FindFragments) -> None:
        """Respond with the chunks' fragments on all disks, stopping them if an epoch is given."""
        states = list[FragmentState]()
        n_pending, is_complete = len(self.disks), not self._missing

        def one_done(outcome: tuple[FragmentState, ...] | BlockStoreError) -> None:
            """Collect one disk's states; respond after the last disk or the first error."""
            nonlocal n_pending
            n_pending -= 1
            if isinstance(outcome, BlockStoreError):
                n_pending = -1  # the response has been sent
                call.fail(outcome)
                return
            states.extend(outcome)
            if n_pending == 0:
                call.respond(FragmentList(tuple(states), complete=is_complete))

        for disk in self.disks.values():
            if n_pending > 0 and message.epoch:
                disk.stop(message.chunks, message.epoch, one_done)
            elif n_pending > 0:
                one_done(disk.inventory.states(message.chunks))
        if not self.disks:
            call.respond(FragmentList((), complete=is_complete))

    def _confirm(self, call: IncomingCall, message: ConfirmDisk) -> None:
        """Pass an owner's confirmation for its volume to the disk and answer the call."""
        disk = self.disks.get(message.disk)
        try:
            if disk is None:
                raise self._no_disk(message.disk)
            disk.confirm(message.volume, message.epoch, self._needed_volumes())
        except BlockStoreError as error:
            call.fail(error)
        else:
            call.respond(Ok())

    def _no_disk(self, disk: DiskId) -> BlockStoreError:
        """Build the error for a disk that is not in service. `NotFound` means that it holds nothing."""
        if disk in self._missing:
            return DiskFailed(str(disk), "it is missing from its node")
        return NotFound(f"disk {disk} on this node", "disk", str(disk))


class VerifiedRange(NamedTuple):
    """Verified bytes and their checksum."""

    data: memoryview
    crc: int


def _read_now(disk: FragmentStore, fragment_range: FragmentRange, take: TakeBuffer) -> VerifiedRange | None:
    """Read and verify a range without blocking, or return None."""
    reads, chunk, offset, length = (
        disk.reads,
        fragment_range.chunk,
        fragment_range.offset,
        fragment_range.length,
    )
    if fragment_range.crc != UNKNOWN_CRC:
        data = reads.read_matching_now(chunk, offset, length, fragment_range.crc, take)
        if data is not None:
            return VerifiedRange(data, fragment_range.crc)
    data = reads.read_now(chunk, offset, length, take)
    return None if data is None else VerifiedRange(data, crc32c(data))


def _respond_with(call: IncomingCall, outcome: Any) -> None:
    """Answer the call with the outcome, or fail it if the outcome is an error."""
    if isinstance(outcome, BlockStoreError):
        call.fail(outcome)
    else:
        call.respond(outcome)


def _respond_ok(call: IncomingCall, error: BlockStoreError | None) -> None:
    """Answer the call with `Ok`, or fail it with the error."""
    if error is None:
        call.respond(Ok())
    else:
        call.fail(error)


class _Buffers:
    """The buffers of one read response. Large ones come from a pool and return to it after sending."""

    __slots__ = ("_pool", "_taken")

    def __init__(self, pool: BufferPool) -> None:
        self._pool = pool
        self._taken: list[Payload] = []

    def take(self, length: int) -> memoryview:
        """Return a buffer of `length` bytes, from the pool unless it is small."""
        if length < POOLED_BYTES_MIN:
            return fresh_buffer(length)
        payload = self._pool.take(length)
        self._taken.append(payload)
        return payload.view

    @property
    def on_sent(self) -> Callable[[], None] | None:
        """The callback that releases the pooled buffers, or None if there are none."""
        return self.release if self._taken else None

    def release(self) -> None:
        """Return all pooled buffers to the pool."""
        for payload in self._taken:
            payload.release()


def _respond_to_read(
    call: IncomingCall,
    results: list[VerifiedRange | BlockStoreError | None],
    buffers: _Buffers,
    strain: float,
) -> None:
    """Send one response with the data, checksums and errors of all ranges."""
    crcs = list[int]()
    failed = dict[int, Failed]()
    payload = list[memoryview]()
    for position, outcome in enumerate(results):
        if isinstance(outcome, VerifiedRange):
            crcs.append(outcome.crc)
            payload.append(outcome.data)
        else:
            assert outcome is not None
            crcs.append(0)
            failed[position] = Failed.of(outcome)
    call.respond(FragmentData(tuple(crcs), failed, strain), payload, buffers.on_sent)
