"""FUSE handlers for `SEEK_DATA`, `SEEK_HOLE` and `copy_file_range`, which copies by reference."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby

from blockstore.codec.messages import KeyMutation
from blockstore.config import BATCH_KEYS_MAX
from blockstore.errors import NoSpace
from blockstore.gateway.fuse import protocol as p
from blockstore.gateway.fuse.cache.nodes import FuseNode
from blockstore.gateway.fuse.cache.open_file import OpenFile
from blockstore.gateway.fuse.cache.tree_access import TIMEOUT_SECONDS
from blockstore.gateway.fuse.handlers.publishing import check_file_complete
from blockstore.gateway.fuse.protocol import FuseOp, FuseRequest
from blockstore.gateway.fuse.state import HandlerTable, MountState
from blockstore.models.tree import SPAN_BYTES, span_of, span_prefix
from blockstore.models.tree_rules import TreeTransaction, refuse
from blockstore.trees.storage import span_keys

SPANS_MAX = 1 << 10
"""Maximum spans copied by one request. The reply cannot report more than 4 GiB."""
COMMIT_KEYS_MAX = BATCH_KEYS_MAX // 2


def _split_into_commits(keys: Iterable[bytes], end: int) -> Iterator[tuple[list[bytes], int]]:
    """Yield batches of sorted data keys, each with the offset at which it ends. No span is split."""
    batch: list[bytes] = []
    for span, group in groupby(keys, span_of):
        keys_of_span = list(group)
        if batch and len(batch) + len(keys_of_span) > COMMIT_KEYS_MAX:
            yield batch, span * SPAN_BYTES
            batch = []
        batch += keys_of_span
    yield batch, end


class SeekAndCopyHandlers:
    def __init__(self, mounted: MountState) -> None:
        self._state = mounted
        self.handlers: HandlerTable = {FuseOp.LSEEK: self._seek, FuseOp.COPY_FILE_RANGE: self._copy}

    async def _fetch_data_keys(self, file: OpenFile[FuseNode]) -> tuple[bool, Sequence[bytes]]:
        """Return whether the inode's key holds data, and the sorted keys of the file's other data.

        Ranges without a key are holes, so raise ESTALE if the keys may have been deleted with the file.
        """
        result = await file.node.access.find(file.node)
        if result is None:
            refuse(errno.ESTALE)
        looked, seen = result
        keys = await span_keys(
            self._state.tree.session, seen.inode.data, TIMEOUT_SECONDS, file.node.access.at
        )
        current = await file.node.access.find(file.node)
        if current is None or current[1].inode.data != seen.inode.data or not await file.fetch_keeps_spans():
            refuse(errno.ESTALE)
        await file.catch_up(current[1])
        return bool(looked.size), keys

    async def _seek(self, r: FuseRequest) -> bytes:
        """Handle LSEEK by flushing and finding the next data or hole, in whole spans."""
        number, start, whence, _ = p.LSEEK_IN.unpack_from(r.body)
        handle = self._state.handle(number)
        file = handle.file
        await file.flush()
        handle.check_content()
        size = file.inode.size
        if start >= size or whence not in (os.SEEK_DATA, os.SEEK_HOLE):
            refuse(errno.ENXIO if start >= size else errno.EINVAL)
        (has_inline_data, keys), index = await self._fetch_data_keys(file), start // SPAN_BYTES
        handle.check_content()
        data_spans = {*map(span_of, keys), *([0] if has_inline_data else [])}
        if whence == os.SEEK_DATA:
            span = min((span for span in data_spans if span >= index), default=None)
            if span is None:
                refuse(errno.ENXIO)
            return p.LSEEK_OUT.pack(max(start, span * SPAN_BYTES))
        while index in data_spans:
            index += 1
        return p.LSEEK_OUT.pack(min(max(start, index * SPAN_BYTES), size))

    async def _copy(self, r: FuseRequest) -> bytes:
        """Handle COPY_FILE_RANGE by sharing the source's data.

        The range must start at a span boundary, at the same offset in both files, and at or after the
        target's end. Other requests get EOPNOTSUPP, and the kernel falls back to reading and writing.
        """
        source_handle, start, _, target_handle, target, length, _ = p.COPY_IN.unpack_from(r.body)
        source, file = self._state.handle(source_handle).file, self._state.handle(target_handle).file
        self._state.writable(file.node.id)
        if not source.node.access.at:
            await check_file_complete(self._state, source.node.ino, source.node.storage_key)
        await source.flush()
        await file.flush()
        end = min(start + length, source.inode.size, start + SPANS_MAX * SPAN_BYTES)
        if end < source.inode.size:
            end -= end % SPAN_BYTES
        is_from_tree = not source.node.access.at and source is not file
        if (
            start != target
            or start % SPAN_BYTES
            or file.inode.size > start
            or end <= start
            or not is_from_tree
        ):
            refuse(errno.EOPNOTSUPP)
        async with source.busy, file.busy:
            if not (source.is_clean and file.is_clean):  # written to since the flush
                refuse(errno.EOPNOTSUPP)
            self._state.handle(source_handle).check_content()
            shared_end = await self._share_range(source, file, start, end)
            if shared_end == start:
                refuse(errno.EOPNOTSUPP)
            await file.reload()
        return p.WRITE_OUT.pack(shared_end - start, 0)

    async def _share_range(
        self, source: OpenFile[FuseNode], file: OpenFile[FuseNode], start: int, end: int
    ) -> int:
        """Make a range of `file` refer to the data of `source`, and return the offset that was reached.

        Each commit adds whole spans together with the size that includes them, on condition that no other
        client has changed either file. A copy that ends early therefore leaves no keys beyond the file's end.
        """
        access = self._state.access
        source_result, target_result = await access.find(source.node), await access.find(file.node)
        if source_result is None or target_result is None:
            refuse(errno.ESTALE)
        (source_inode, source_sequence), (inode, sequence) = source_result[1], target_result[1]
        if inode.size > start or source_inode.size != source.inode.size:  # another client has written
            return start
        if source_inode.data != source.data_number or not await source.fetch_keeps_spans():
            return start
        spans = range(start // SPAN_BYTES, -(-end // SPAN_BYTES))
        keys = await span_keys(access.session, source_inode.data, TIMEOUT_SECONDS)
        source_prefix, target_prefix = span_prefix(source_inode.data), span_prefix(inode.data)
        inode, reached = inode._replace(has_blocks=inode.has_blocks or source_inode.has_blocks), start
        for batch, size in _split_into_commits((key for key in keys if span_of(key) in spans), end):
            change = TreeTransaction(bounds=[*file.guards])
            change.conditions[source.node.storage_key] = source_sequence
            for key in batch:
                target = target_prefix + key.removeprefix(source_prefix)
                change.mutations[target] = KeyMutation(target, source=key)
            inode = file.extend_inode(inode, size)
            first_span_key = file.node.storage_key if reached else source.node.storage_key
            change.take(file.node.storage_key, first_span_key, (), sequence, inode)
            try:
                sequence = await access.try_change(change)
            except NoSpace:
                if reached == start:
                    raise
                break  # the caller gets the error when it continues the short copy
            if not sequence:
                break
            reached = size
        return reached
