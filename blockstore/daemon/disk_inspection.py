"""The node's part of an erasure: reporting what a disk's files may still hold of some volumes."""

from __future__ import annotations

import heapq
from collections.abc import Mapping

import trio

from blockstore.codec.messages import DiskContents, InspectDisk
from blockstore.errors import BlockStoreError, DiskFailed
from blockstore.ids import ChunkId, DiskId
from blockstore.node.disk.fragment_store import FragmentStore
from blockstore.node.disk.slots_driver import file_name
from blockstore.runtime.interfaces import IncomingCall

PAGE_CHUNKS = 2_000


async def inspect_disk(disks: Mapping[DiskId, FragmentStore], call: IncomingCall, query: InspectDisk) -> None:
    """Answer the call once the disk's freed space is wiped.

    The disk is listed before and after the wait. A fragment whose deletion starts in between is not wiped
    yet, and one whose deletion fails in between reappears.
    """
    try:
        store = disks.get(query.disk)
        if store is None:
            raise DiskFailed(str(query.disk), "it is missing from its node")
        await store.set_aside.forget_deleted()
        before, unreadable = _list_fragments(store, query), _list_unreadable(store)
        await _wait_until_wiped(store)
    except BlockStoreError as error:
        call.fail(error)
        return
    after = _list_fragments(store, query)
    chunks = sorted(before.keys() | after.keys())
    page = tuple(chunks[:PAGE_CHUNKS])
    lengths = tuple(after[chunk] if before.get(chunk) == after.get(chunk) else -1 for chunk in page)
    names = tuple(heapq.nsmallest(PAGE_CHUNKS, unreadable | _list_unreadable(store)))
    call.respond(DiskContents(page, lengths, len(chunks) > PAGE_CHUNKS, names))


def _list_fragments(store: FragmentStore, query: InspectDisk) -> dict[ChunkId, int]:
    """Return more than a page of the next chunks if there are that many, as in `DiskContents`."""
    lengths, after = dict[ChunkId, int](), query.after
    for volume in sorted(query.volumes):
        if len(lengths) > PAGE_CHUNKS:
            break
        for state in store.inventory.page(after, PAGE_CHUNKS + 1, volume)[0]:
            lengths[state.chunk] = state.length if state.sealed and not state.damaged else -1
        lengths |= {chunk: -1 for chunk in store.rebuilds.chunks_of(volume) if after is None or chunk > after}
    return lengths


def _list_unreadable(store: FragmentStore) -> set[str]:
    return store.set_aside.names.union(map(file_name, store.inventory.unreadable))


async def _wait_until_wiped(store: FragmentStore) -> None:
    outcomes: list[BlockStoreError | None] = []
    done = trio.Event()

    def on_done(error: BlockStoreError | None) -> None:
        outcomes.append(error)
        done.set()

    store.when_wiped(on_done)
    await done.wait()
    if outcomes[0] is not None:
        raise outcomes[0]
