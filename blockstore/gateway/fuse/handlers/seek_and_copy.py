"""FUSE handlers for `SEEK_DATA`, `SEEK_HOLE` and `copy_file_range`, which copies by reference."""

from __future__ import annotations

import errno
import os
from collections.abc import Sequence

from blockstore.codec.messages import KeyMutation
from blockstore.config import BATCH_KEYS_MAX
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


class SeekAndCopyHandlers:
    def __init__(self, mounted: MountState) -> None:
        self._state = mounted
        self.handlers: HandlerTable = {FuseOp.LSEEK: self._seek, FuseOp.COPY_FILE_RANGE: self._copy}

    async def _fetch_data_keys(self, file: OpenFile[FuseNode]) -> tuple[bool, Sequence[bytes]]:
        """Return whether the inode's key holds data, and the sorted keys of the file's other data.

        Ranges without a key are holes.
        """
        result = await file.node.access.find(file.node)
        if result is None:
            refuse(errno.ESTALE)
        looked, seen = result
        keys = await span_keys(
            self._state.tree.session, seen.inode.data, TIMEOUT_SECONDS, file.node.access.at
        )
        return bool(looked.size), keys

    async def _seek(self, r: FuseRequest) -> bytes:
        """Handle LSEEK by flushing and finding the next data or hole, in whole spans."""
        number, start, whence, _ = p.LSEEK_IN.unpack_from(r.body)
        file = self._state.handle(number).file
        await file.flush()
        size = file.inode.size
        if start >= size or whence not in (os.SEEK_DATA, os.SEEK_HOLE):
            refuse(errno.ENXIO if start >= size else errno.EINVAL)
        (has_inline_data, keys), index = await self._fetch_data_keys(file), start // SPAN_BYTES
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
            await self._share_range(source, file, start, end)
        return p.WRITE_OUT.pack(end - start, 0)

    async def _share_range(
        self, source: OpenFile[FuseNode], file: OpenFile[FuseNode], start: int, end: int
    ) -> None:
        """Make a range of `file` refer to the data of `source`. Raise EOPNOTSUPP on a conflict."""
        first, last = start // SPAN_BYTES, -(-end // SPAN_BYTES)
        keys = [key for key in (await self._fetch_data_keys(source))[1] if first <= span_of(key) < last]
        source_result, target_result = (
            await self._state.access.find(source.node),
            await self._state.access.find(file.node),
        )
        if source_result is None or target_result is None:
            refuse(errno.ESTALE)
        source_state, target_state = source_result[1], target_result[1]
        if target_state.inode.size > start:  # another mount has written to the target
            refuse(errno.EOPNOTSUPP)
        source_prefix, target_prefix = (
            span_prefix(source_state.inode.data),
            span_prefix(target_state.inode.data),
        )
        for index in range(0, len(keys), BATCH_KEYS_MAX // 2):
            change = TreeTransaction(bounds=[*file.guards])
            for key in keys[index : index + BATCH_KEYS_MAX // 2]:
                target = target_prefix + key.removeprefix(source_prefix)
                change.mutations[target] = KeyMutation(target, source=key)
            if not await self._state.access.try_change(change):
                refuse(errno.EOPNOTSUPP)  # another client has truncated the source
        change = TreeTransaction(bounds=[*file.guards])
        new = file.extend_inode(target_state.inode, end)
        new = new._replace(has_blocks=new.has_blocks or source_state.inode.has_blocks)
        value = source.node.storage_key if not first else file.node.storage_key
        change.take(file.node.storage_key, value, (), target_state.sequence, new)
        change.conditions[source.node.storage_key] = source_state.sequence
        if not await self._state.access.try_change(change):
            refuse(errno.EOPNOTSUPP)
        await file.reload()
