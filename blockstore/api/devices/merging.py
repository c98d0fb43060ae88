"""Merging a span's blocks into a new base, without changing what any read returns.

The span is read in one turn of the write scheduler and replaced in a second one, provided that its keys are
unchanged. The upload in between delays no write. The batch is conditional on the writer's token like any
other. See docs/design/merging.md.
"""

from __future__ import annotations

from blockstore.api.devices.reading import fetch_span, read_range
from blockstore.api.devices.writing import DeviceWriter
from blockstore.client.history import fetch_snapshots
from blockstore.client.session import RewriteBudget
from blockstore.codec.checksum import crc32c
from blockstore.codec.messages import ANY, KeyWrite
from blockstore.errors import BlockStoreError, StaleEpoch
from blockstore.models import block
from blockstore.models.block import SpanView
from blockstore.models.span_merge import merged_meta, should_merge


class SpanMerger(DeviceWriter):
    """The merges of one writer, through one session."""

    async def merge(self, span: int) -> bool:
        """Merge the span if it qualifies and is not written meanwhile. Return True if it was merged.

        Raises:
            BlockStoreError: The span may or may not be merged. Its content is the same in both cases.
        """
        start, end = span * block.SPAN_BYTES, (span + 1) * block.SPAN_BYTES
        content: tuple[SpanView, bytes] | BlockStoreError | None
        async with self._scheduled(self._scheduler.enter(start, end)):
            try:
                content = await self._read_if_eligible(span)
            except BlockStoreError as error:  # Nothing was sent, so the device must not be left in doubt.
                content = error
        if isinstance(content, BlockStoreError):
            raise content
        if content is None:
            return False
        view, data = content
        meta, crc = merged_meta(view), crc32c(data)
        deletes = [KeyWrite(version.key, None, 0, 0, ANY) for version in view.blocks.values()]
        refusals = RewriteBudget(self._session, self._timeout)
        while True:
            written = await self._session.write_extents(memoryview(data), block.SPAN_BYTES, self._timeout)
            base = KeyWrite(block.span_key(span), meta, block.SPAN_BYTES, crc, ANY, tuple(written))
            async with self._scheduled(self._scheduler.enter(start, end)):
                try:
                    current = await self._fetch_if_eligible(span)
                except BlockStoreError as error:
                    failure = error
                    break
                if current is None or (current.base, current.blocks) != (view.base, view.blocks):
                    return False
                try:
                    await self._replace(span, [base, *deletes])
                except StaleEpoch as error:
                    refusals.add(written, error)
                else:
                    return True
        raise failure

    async def _replace(self, span: int, changes: list[KeyWrite]) -> None:
        """Commit the merge, and keep concurrent reads from caching an old base with a deleted block."""
        cache = self._writer.map
        cache.merging.add(span)
        try:
            await self._commit(changes)
        except BaseException:
            cache.clear()
            raise
        finally:
            cache.merging.discard(span)

    async def _fetch_if_eligible(self, span: int) -> SpanView | None:
        """Return the span's keys if it should be merged."""
        view = await fetch_span(self._session, 0, span, self._timeout)
        if not should_merge(view, 0):
            return None
        snapshots = await fetch_snapshots(self._session, self._timeout)
        return view if not snapshots or should_merge(view, snapshots[-1].sequence) else None

    async def _read_if_eligible(self, span: int) -> tuple[SpanView, bytes] | None:
        """Return the span's keys and verified content if it should be merged, bypassing the cache."""
        view = await self._fetch_if_eligible(span)
        if view is None:
            return None
        start = span * block.SPAN_BYTES
        return view, await read_range(self._session, None, 0, start, start + block.SPAN_BYTES, self._timeout)
