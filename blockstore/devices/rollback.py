"""Rolling back a block device to a snapshot without copying data.

The rollback runs as the device's writer, and every change is conditional on the writer key. If another client
takes over, none of its writes are reverted. The keys of a span change atomically, so a reader never sees a
base and blocks from different points in time. The writer key itself is not rolled back. A safety snapshot is
taken before the first change, and can undo a finished or interrupted rollback.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from functools import partial

from blockstore.client.history import fetch_changes, take_safety_snapshot
from blockstore.client.session import VolumeSession
from blockstore.client.timeouts import TimeLimit
from blockstore.codec.messages import ChangeKeys, KeyChange, KeyMutation, SnapshotRecord
from blockstore.devices.writing import CHANGES_PER_BATCH, Condition, DeviceWriter
from blockstore.errors import BlockStoreError
from blockstore.ids import MiB
from blockstore.models import block
from blockstore.models.object_history import Restored

OnRestored = Callable[[int], None]
"""A progress callback that receives a count of restored 1 MiB spans."""

Keys = list[KeyChange]


async def has_changes(session: VolumeSession, snapshot: SnapshotRecord, timeout: TimeLimit) -> bool:
    """Return True if any span of the device has changed since the snapshot."""
    async with aclosing(_changed_spans(session, snapshot, timeout)) as batches:
        async for _ in batches:
            return True
    return False


async def roll_back(
    session: VolumeSession,
    writing: DeviceWriter,
    snapshot: SnapshotRecord,
    wall: float,
    on_restored: OnRestored,
    timeout: TimeLimit,
) -> Restored:
    """Roll the device back to a snapshot, and count the spans that changed.

    Raises:
        TakenOver: Another client has opened the device for writing.
    """
    async with writing.exclusive():
        safety = await take_safety_snapshot(session, "before-rollback", wall, timeout)
        n_changed = 0
        try:
            async with aclosing(_changed_spans(session, snapshot, timeout)) as batches:
                async for keys in batches:
                    mutations = tuple(_mutation(change, snapshot.sequence) for change in keys)
                    await writing.execute(partial(_batch, mutations))
                    n_spans = len({change.key[:5] for change in keys if change.key != block.HEADER_KEY})
                    n_changed += n_spans
                    on_restored(n_spans)
        except BlockStoreError as error:
            error.next_step = (
                f"Run the rollback again, or roll back to @{safety.name} to restore the previous state."
            )
            raise
        return Restored(snapshot.name, 0, n_changed, 0, safety.name)


def _batch(mutations: tuple[KeyMutation, ...], condition: Condition) -> ChangeKeys:
    """Build a request that applies the mutations if `condition` holds."""
    return ChangeKeys(mutations, (condition,))


def _mutation(change: KeyChange, at: int) -> KeyMutation:
    """Return the mutation that restores a key from sequence `at`, or deletes it if absent then."""
    return (
        KeyMutation(change.key) if change.new is None else KeyMutation(change.key, source=change.key, at=at)
    )


async def _changed_spans(
    session: VolumeSession, snapshot: SnapshotRecord, timeout: TimeLimit
) -> AsyncGenerator[Keys]:
    """Yield the keys that differ from the snapshot, in batches that never split a span.

    The header is last.
    """
    batch: Keys = []
    async with aclosing(_changes(session, snapshot, block.SPAN_PREFIX, block.SPANS_END, timeout)) as changes:
        async for change in changes:
            if len(batch) > CHANGES_PER_BATCH - block.BLOCKS_PER_SPAN and batch[-1].key[:5] != change.key[:5]:
                yield batch
                batch = []
            batch.append(change)
    size = _changes(session, snapshot, block.HEADER_KEY, block.HEADER_KEY + b"\0", timeout)
    async with aclosing(size) as changes:
        batch += [change async for change in changes]
    if batch:
        yield batch


async def _changes(
    session: VolumeSession, snapshot: SnapshotRecord, start: bytes, end: bytes, timeout: TimeLimit
) -> AsyncGenerator[KeyChange]:
    """Yield the changes in a key range that lead from the current state to the snapshot."""
    while start:
        page = await fetch_changes(session, 0, snapshot.sequence, start, end, timeout)
        for change in page.changes:
            yield change
        start = page.next


assert MiB == block.SPAN_BYTES
