"""The driver that removes the deleted data which current keys still hold (`hidden_data.py`).

Each step is a conditional `MergedRecord`. A crash or a concurrent write therefore leaves the keys as they
were, and the step is repeated.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from blockstore.codec.files.journal_record import MergedRecord
from blockstore.codec.files.run_file import StoredVersion
from blockstore.codec.messages import Remainder
from blockstore.errors import Busy, Unavailable
from blockstore.models import block, tree
from blockstore.volume.erasure.hidden_data import (
    HEAD_KEY_BYTES,
    LEFTOVER_PREFIXES,
    FileSpan,
    build_deletions,
    find_current,
    find_device_span,
    find_file_span,
    find_first_head,
    find_keepers,
    is_leftover,
)
from blockstore.volume.erasure.index_reader import IndexReader
from blockstore.volume.journal.owner_context import OwnerContext
from blockstore.volume.maintenance.packing_driver import ValuePacker
from blockstore.volume.maintenance.spans import BASE_KEY_BYTES, Conditions, OverriddenSpan, find_permit

ATTEMPTS_MAX = 20
"""Attempts at one step that clients keep overtaking."""

FindSpan = Callable[[], OverriddenSpan | FileSpan | None]

_READ_ONLY = Remainder(
    "read-only",
    "",
    "The volume is read-only, and holds overwritten data that only a writable volume can remove. For a "
    "mirror, erase its primary first, and wait for the next cycle.",
)
_NO_PERMIT = Remainder(
    "device-writer",
    "",
    "The device's last writer did not permit merging its blocks. Open the device for writing once.",
)


class HiddenDataRemover:
    def __init__(self, context: OwnerContext, index: IndexReader, packer: ValuePacker) -> None:
        self.keepers: set[int] = set()
        """The snapshots that would keep a base after its replacement, which was therefore skipped."""
        self.obstacles: set[Remainder] = set()
        self.has_committed = False
        self._context, self._state, self._index, self._packer = context, context.state, index, packer

    async def run(self) -> None:
        """Remove what can be removed, and note what prevents the rest."""
        kind = self._context.record.kind
        if kind == block.KIND:
            await self._rewrite_device()
        elif kind == tree.KIND:
            await self._rewrite_files()
        else:
            for prefix in LEFTOVER_PREFIXES:
                async for states in self._index.walk(prefix):
                    await self._delete_leftovers([key for key, _ in states])

    async def _commit(self, record: MergedRecord) -> None:
        self.has_committed = True
        await self._context.commit(record)

    async def _delete_leftovers(self, keys: list[bytes]) -> None:
        def find_leftovers() -> dict[bytes, StoredVersion]:
            index, snapshots = self._state.map, frozenset(self._state.snapshot_sequences())
            versions = find_current(zip(keys, index.states_of(keys), strict=True))
            return {key: version for key, version in versions.items() if is_leftover(key, index, snapshots)}

        for _ in range(ATTEMPTS_MAX):
            if not (leftovers := await self._index.read(find_leftovers)):
                return
            if self._state.role.published:
                self.obstacles.add(_READ_ONLY)
                return
            await self._commit(MergedRecord((), build_deletions(leftovers)))
        raise _overtaken()

    async def _rewrite_device(self) -> None:
        async for states in self._index.walk(block.SPAN_PREFIX):
            blocks = find_current(each for each in states if len(each[0]) > BASE_KEY_BYTES)
            for key in dict.fromkeys(key[:BASE_KEY_BYTES] for key in blocks):
                await self._rewrite(partial(find_device_span, self._state.map, key))

    async def _rewrite_files(self) -> None:
        first_heads: set[bytes] = set()
        async for states in self._index.walk(b"d"):
            blocks = find_current(each for each in states if tree.is_block(each[0]))
            for head in dict.fromkeys(key[:HEAD_KEY_BYTES] for key in blocks):
                if tree.span_of(head):
                    await self._rewrite(partial(find_file_span, self._state.map, head, head))
                else:
                    first_heads.add(head)
        for _ in range(ATTEMPTS_MAX):
            changed = self._state.changed
            for prefix in (b"e", b"g", b"i") if first_heads else ():
                await self._rewrite_first_spans(prefix, first_heads)
            first_heads = {head for head in first_heads if await self._exists(head)}
            # Only a rename can hide an inode from the scan. The survey reports spans without an inode.
            if not first_heads or changed == self._state.changed:
                return
        raise _overtaken()

    async def _exists(self, key: bytes) -> bool:
        return await self._index.read(partial(self._state.map.find, key)) is not None

    async def _rewrite_first_spans(self, prefix: bytes, heads: set[bytes]) -> None:
        """Rewrite the inodes with the prefix that belong to `heads`, and remove those from the set."""
        async for states in self._index.walk(prefix):
            for key, version in find_current(states).items():
                head = find_first_head(version)
                if head in heads and await self._rewrite(partial(find_file_span, self._state.map, head, key)):
                    heads.remove(head)

    async def _rewrite(self, find_span: FindSpan) -> bool:
        """Replace a span's base unless it hides nothing. Return False if there is no such span."""
        for _ in range(ATTEMPTS_MAX):
            with self._state.relocating():
                if (span := await self._index.read(find_span)) is None:
                    return False
                if (old := await self._packer.read_values(span.sources())) is None:
                    if (again := await self._index.read(find_span)) and again.sources() == span.sources():
                        raise Unavailable("A span with overwritten blocks cannot be read.")
                    continue
                values = span.new_values(old)
                if values == {span.key: old.get(span.key)}:
                    values = {}
                    if isinstance(span, OverriddenSpan):
                        return True
                if isinstance(span, FileSpan) and not values and not span.ignored:
                    return True
                if await self._is_obstructed(span) or await self._replace(span, values, find_span):
                    return True
        raise _overtaken()

    async def _is_obstructed(self, span: OverriddenSpan | FileSpan) -> bool:
        state = self._state
        if state.role.published:
            self.obstacles.add(_READ_ONLY)
        elif keepers := await self._index.read(
            lambda: find_keepers(state.map, span.key, state.snapshot_sequences())
        ):
            self.keepers.update(keepers)
        elif isinstance(span, OverriddenSpan) and not await self._find_permit():
            self.obstacles.add(_NO_PERMIT)
        else:
            return False
        return True

    async def _find_permit(self) -> Conditions:
        return await self._index.read(partial(find_permit, self._state.map, self._state.volume))

    async def _replace(
        self, span: OverriddenSpan | FileSpan, values: dict[bytes, bytes], find_span: FindSpan
    ) -> bool:
        """Store the values and commit them. Return True if the span's base is the new one afterwards."""
        async with self._packer.storing(values) as stored:
            if isinstance(span, OverriddenSpan):
                if permit := await self._find_permit():
                    await self._commit(span.build_record(stored, permit))
                return await self._has_stored(span.key, stored)
            # Every write to the file gives the base a new sequence, but usually keeps its value.
            for _ in range(ATTEMPTS_MAX):
                current = await self._index.read(find_span)
                if not isinstance(current, FileSpan) or not current.accepts_values_of(span):
                    break
                await self._commit(current.build_record(stored, ()))
                if not stored or await self._has_stored(span.key, stored):
                    return not span.ignored and not current.ignored
        return False

    async def _has_stored(self, key: bytes, stored: dict[bytes, StoredVersion]) -> bool:
        base = await self._index.read(partial(self._state.map.find, key))
        return base is not None and key in stored and base.extents == stored[key].extents


def _overtaken() -> Busy:
    return Busy("clients keep changing keys that hold overwritten data")
