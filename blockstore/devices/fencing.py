"""Single-writer fencing for block devices: the writer token, takeover and write holds.

The device's `w` key holds the token of the current writer. See docs/design/block.md.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from contextlib import suppress

from blockstore.client.session import VolumeSession
from blockstore.client.timeouts import TimeLimit
from blockstore.codec.checksum import crc32c
from blockstore.codec.messages import ABSENT, ANY, KeyWrite, Put, WriteMany
from blockstore.devices.reading import describe_device, fetch_header, fetch_size
from blockstore.errors import InvalidRequest, NotFound, PreconditionFailed, TakenOver
from blockstore.ids import VolumeId
from blockstore.models import block
from blockstore.models.block import WriterRecord
from blockstore.models.block_cache import BlockLocationCache
from blockstore.models.bucket import is_missing_object
from blockstore.models.write_scheduler import WakeEvent, WriteScheduler
from blockstore.runtime.machine.process_id import process_id

HOLD_SECONDS = 5.0
"""A writer overrides a hold after this long, because its holder has died or is too slow."""

HOLD_POLL_SECONDS = 0.01
"""The polling interval during a hold, which usually lasts a few milliseconds."""

MAP_SECONDS = 1.0
"""A writer trusts its location cache for this long after it last confirmed its token."""


class DeviceWriterState:
    """The state that all sessions of a writable device share: its token, size and location cache."""

    def __init__(
        self, token: bytes, base: int, sequence: int, size: int, new_wake: Callable[[], WakeEvent]
    ) -> None:
        self.token = token
        self.sequence = sequence  # The highest known sequence of the writer key.
        self.size = size
        self.scheduler = WriteScheduler(new_wake)
        self.map = BlockLocationCache()
        self.confirmed = float("-inf")  # When the token was last confirmed.
        self.held: tuple[bytes, float] | None = None  # The current hold's ID, and when it was first seen.
        self.has_checked_claim = False  # Whether the takeover refused or fenced a gateway's claim.
        self._numbers = itertools.count(base)
        self._pid = process_id()

    def new_meta(self) -> bytes:
        """Return a unique 8-byte version tag from a counter with a random start."""
        return (next(self._numbers) % 2**64).to_bytes(8, "big")

    def check(self, name: str) -> None:
        """Raise an error if the process has forked or another writer has taken over."""
        if self._pid != process_id():
            raise InvalidRequest(
                f"Cannot write to {describe_device(name)} because it was opened before this process was "
                "forked. Open it again in this process."
            )
        if self.scheduler.is_lost:
            raise TakenOver(f"Block device {name!r}")

    def mark_taken_over(self, name: str) -> TakenOver:
        """Record that another writer has taken over, and return the error to raise."""
        self.scheduler.mark_lost()
        self.map.clear()
        return TakenOver(f"Block device {name!r}")

    async def find_map(self, session: VolumeSession, timeout: TimeLimit) -> BlockLocationCache | None:
        """Return the location cache, or None if reads must ask the owner.

        The cache is unusable while a write is in doubt, after a takeover or fork, and after the device is
        deleted.
        """
        if not self.scheduler.is_certain or self._pid != process_id() or session.is_over:
            return None
        if session.cluster.caller.now() - self.confirmed >= MAP_SECONDS:
            try:
                await self.confirm(session, timeout)
            except TakenOver:
                return None
        return self.map

    def cached_map(self, session: VolumeSession) -> BlockLocationCache | None:
        """Return the block location cache if it can still be trusted, otherwise None."""
        is_fresh = session.cluster.caller.now() - self.confirmed < MAP_SECONDS
        return self.map if is_fresh and self.scheduler.is_certain and not session.is_over else None

    async def confirm(self, session: VolumeSession, timeout: TimeLimit) -> tuple[int, bytes]:
        """Confirm the token, and return the writer key's sequence and the current hold ID.

        Raises:
            TakenOver: Another writer has taken over.
        """
        requested_at = session.cluster.caller.now()
        sequence, mark = await fetch_mark(session, timeout)
        if mark.token != self.token:
            raise self.mark_taken_over(session.name)
        # Writes with a hold's sequence would bypass it.
        self.learn(self.sequence if mark.hold else sequence, requested_at)
        return sequence, mark.hold

    async def confirm_unheld(self, session: VolumeSession, timeout: TimeLimit) -> int:
        """Wait until writes are not held, and return the sequence on which they must be conditional.

        A hold that lasts longer than `HOLD_SECONDS` is cleared.

        Raises:
            TakenOver: Another writer has taken over.
        """
        caller = session.cluster.caller
        while True:
            sequence, hold = await self.confirm(session, timeout)
            if not hold:
                self.held = None
                return sequence
            now = caller.now()
            if self.held is None or self.held[0] != hold:
                self.held = hold, now
            if now - self.held[1] < HOLD_SECONDS:
                await caller.sleep(HOLD_POLL_SECONDS)
                continue
            with suppress(PreconditionFailed):  # The hold was released, or another of our writes cleared it.
                self.learn(await put_mark(session, WriterRecord(self.token), sequence, timeout), now)

    def learn(self, sequence: int, requested_at: float) -> None:
        """Record that the token was valid at the given time or later. The key's sequence only grows."""
        self.sequence = max(self.sequence, sequence)
        self.confirmed = max(self.confirmed, requested_at)


# --- Takeover


async def take_over(
    session: VolumeSession, new_wake: Callable[[], WakeEvent], timeout: TimeLimit
) -> DeviceWriterState:
    """Become the device's writer. Once this returns, no change by a previous writer can be applied."""
    rng = session.cluster.rng
    token = rng.getrandbits(64).to_bytes(8, "big")
    await fetch_size(session, 0, timeout)  # Fails if the device's creation was interrupted.
    sequence = await put_token(session, token, ANY, timeout)
    size = await fetch_size(session, 0, timeout)
    return DeviceWriterState(token, rng.getrandbits(64), sequence, size, new_wake)


async def fetch_mark(session: VolumeSession, timeout: TimeLimit) -> tuple[int, WriterRecord]:
    """Return the writer key's sequence and mark, or `ABSENT` and a zero token if it was never written."""
    try:
        entry = await session.fetch_entry(block.WRITER_KEY, 0, timeout)
    except NotFound as error:
        if not is_missing_object(error):
            raise
        return ABSENT, WriterRecord(bytes(block.TOKEN_BYTES))
    return entry.sequence, block.decode_writer_record(entry.meta)


async def put_mark(session: VolumeSession, mark: WriterRecord, expected: int, timeout: TimeLimit) -> int:
    """Write the writer key and return its new sequence. Raise `PreconditionFailed` if `expected` is stale."""
    batch = WriteMany((KeyWrite(block.WRITER_KEY, mark.meta, 0, 0, expected),))
    return (await session.request(batch, timeout)).sequence


async def put_token(
    session: VolumeSession, token: bytes, expected: int, timeout: TimeLimit, others: Sequence[KeyWrite] = ()
) -> int:
    """Like `put_mark` for one's own token, but also permit the owner to merge spans and write `others`."""
    permit = build_merge_permit(token, session.volume)
    batch = WriteMany((permit, *others, KeyWrite(block.WRITER_KEY, token, 0, 0, expected)))
    return (await session.request(batch, timeout)).sequence


def build_merge_permit(token: bytes, volume: VolumeId) -> KeyWrite:
    """Return the write that permits merges. An empty token forbids them."""
    return KeyWrite(block.MERGE_PERMIT_KEY, block.encode_merge_permit(token, volume), 0, 0, ANY)


async def make_header(session: VolumeSession, size: int, timeout: TimeLimit) -> bool:
    """Write the header, which completes a new device. Return False if it already exists."""
    header = block.encode_header(size)
    try:
        put = Put(block.HEADER_KEY, b"", len(header), crc32c(header), (), ABSENT)
        await session.request(put, timeout, [header])
    except PreconditionFailed:
        return False
    return True


async def grow(session: VolumeSession, size: int, timeout: TimeLimit) -> None:
    """Enlarge a device without taking over from its writer.

    Only the header changes. Like any other change, this waits while writes are held.

    Raises:
        InvalidRequest: The device is already larger than `size`.
    """
    caller = session.cluster.caller
    hold_deadline = caller.now() + HOLD_SECONDS
    while True:
        sequence, current_size = await fetch_header(session, 0, timeout)
        if size < current_size:
            raise InvalidRequest(
                f"{describe_device(session.name).capitalize()} has {current_size:,} bytes and cannot be "
                "shrunk while it is open read-only. Open it with `writable=True`, which takes it over from "
                "any client that is writing to it."
            )
        if size == current_size:
            return
        mark_sequence, mark = await fetch_mark(session, timeout)
        if mark.hold and caller.now() < hold_deadline:
            await caller.sleep(HOLD_POLL_SECONDS)
            continue
        header = block.encode_header(size)
        change = KeyWrite(block.HEADER_KEY, b"", len(header), crc32c(header), sequence)
        with suppress(PreconditionFailed):  # Resized, held or taken over in the meantime, so retry.
            await session.request(
                WriteMany((change,), ((block.WRITER_KEY, mark_sequence),)), timeout, [header]
            )
            return
