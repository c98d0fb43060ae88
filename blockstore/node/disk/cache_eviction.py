"""Eviction of rarely read fragments from the page cache.

Under memory pressure the kernel evicts the least recently used pages. It cannot know that only one of three
replicas is read (the owner reads small values and index blocks from its own disk), or that parity is read
only after a loss. The node therefore evicts such fragments first, unless they have been read here. The
cluster can then cache as much data as its nodes have memory, instead of a third of that.

An evicted fragment that is needed after all is read from disk and stays cached. A volume's newest fragments
are never evicted, because a takeover replays them.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from itertools import islice

import trio

from blockstore.errors import BlockStoreError
from blockstore.ids import ChunkId, DiskId, VolumeId
from blockstore.node.disk.fragment import Fragment
from blockstore.node.disk.fragment_store import FragmentStore
from blockstore.node.disk.inventory import FragmentInventory
from blockstore.node.disk.slots_driver import file_name
from blockstore.runtime.interfaces import DiskIo

log = logging.getLogger("blockstore.node")

POLL_SECONDS = 1.0
FRAGMENTS_PER_STEP = 2_000
STEP_PAUSE_SECONDS = 0.1
"""A step takes about 2 ms, so the search uses a fiftieth of a core."""
NEWEST_CHUNKS_CACHED = 8
"""The newest chunks per volume that stay cached.

Four may be replayed (`CHECKPOINT_JOURNAL_BYTES`), and the rest hold the index.
"""


async def evict_cold_fragments(
    stores: Mapping[DiskId, FragmentStore],
    disks: Mapping[DiskId, DiskIo],
    is_owned: Callable[[VolumeId], bool],
    is_memory_short: Callable[[], bool],
    pause_if_idle: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint,
) -> None:
    """Evict cold fragments on all disks of a node whenever memory is short, until canceled."""
    while True:
        await trio.sleep(POLL_SECONDS)
        await pause_if_idle()
        for disk, store in list(stores.items()):  # a disk may be added during the loop
            if disk in disks:  # or removed
                await _evict_from_disk(store.inventory, disks[disk], is_owned, is_memory_short)


async def _evict_from_disk(
    inventory: FragmentInventory,
    disk: DiskIo,
    is_owned: Callable[[VolumeId], bool],
    is_memory_short: Callable[[], bool],
) -> None:
    """Evict one disk's cold fragments in order of chunk ID, for as long as memory is short."""
    after: ChunkId | None = None
    while is_memory_short():
        fragments = list(islice(inventory.fragments_after(after), FRAGMENTS_PER_STEP))
        unread = [fragment for fragment in fragments if fragment.unread]
        volumes = {fragment.chunk.volume for fragment in unread}
        newest = {volume: inventory.newest_chunk(volume) for volume in volumes}
        for fragment in unread:
            if not _is_cold(fragment, newest[fragment.chunk.volume], is_owned):
                continue
            try:
                await disk.offload(partial(_drop, disk, file_name(fragment.slot)))
            except BlockStoreError as error:  # deleted concurrently, or a disk error reported elsewhere
                log.info("page_cache_eviction_failed chunk=%s why=%s", fragment.chunk, error)
            fragment.unread = False
            if not is_memory_short():
                return
        if len(fragments) < FRAGMENTS_PER_STEP:
            return
        after = fragments[-1].chunk
        await trio.sleep(STEP_PAUSE_SECONDS)


def _is_cold(fragment: Fragment, newest: ChunkId, is_owned: Callable[[VolumeId], bool]) -> bool:
    """Return True for a non-recent parity shard or replica of a volume owned elsewhere."""
    chunk, header = fragment.chunk, fragment.header
    if chunk.epoch == newest.epoch and chunk.number > newest.number - NEWEST_CHUNKS_CACHED:
        return False
    return not is_owned(chunk.volume) if header.k == 1 else header.shard_index >= header.k


def _drop(disk: DiskIo, name: str) -> None:
    """Evict the named file from the page cache."""
    file = disk.open(name)
    try:
        file.drop_cache()
    finally:
        file.close()
