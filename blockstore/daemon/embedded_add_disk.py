"""Adding disks to an embedded store that is opened with additional directories.

The control plane allocates an ID, the disk is formatted with it, and node.json lists it. After a crash, an
allocated ID that has no directory is reused, and a formatted disk that is not yet listed is adopted. New
chunks then use the disk, and rebalancing moves existing chunks until all disks are about equally full.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

from blockstore.config import OPERATION_SECONDS
from blockstore.control.decommission import add_disk
from blockstore.daemon.backends import NodeBackend
from blockstore.daemon.node import StartFlags, StorageNode, open_node
from blockstore.daemon.setup.node_directory import DiskLocation, NodeFile
from blockstore.errors import NotAStore
from blockstore.ids import DiskId
from blockstore.node.disk.formatting import format_disk, read_superblock

log = logging.getLogger("blockstore.daemon")


async def add_disks(
    node_file: NodeFile,
    new_backend: Callable[[], NodeBackend],
    write: Callable[[NodeFile], None],
    directories: Sequence[str],
) -> NodeFile:
    """Add a disk in each of these new directories and return the updated node file.

    `new_backend` creates a new I/O backend, and `write` persists the node file.

    Raises:
        NotAStore: A directory belongs to another store, or holds a disk that has been replaced.
    """
    flags = StartFlags(unopened_disks=node_file.disks)
    async with open_node(
        replace(node_file, disks=()), new_backend(), serves=False, start_flags=flags
    ) as node:
        await node.control.started()
        for directory in directories:
            unassigned = [
                disk.disk
                for disk in node.control.views.disks_of(node_file.node)
                if disk.disk not in {location.disk for location in node_file.disks}
            ]
            async with node.backend.open_disk(directory) as disk:
                superblock = await disk.offload(partial(read_superblock, disk))
                if superblock is None:
                    new = unassigned[0] if unassigned else await _allocate_disk_id(node, disk.free_bytes())
                    await disk.offload(partial(format_disk, disk, new, node_file.cluster))
                elif superblock.cluster == node_file.cluster and superblock.disk in unassigned:
                    new = superblock.disk
                else:
                    raise NotAStore(
                        directory,
                        "it belongs to a different store than the first directory, or it is an old disk "
                        "that has been replaced. Pass only the current directories of one store",
                    )
            node_file = replace(node_file, disks=(*node_file.disks, DiskLocation(new, directory)))
            write(node_file)
            log.warning("disk_added directory=%s disk=%d", directory, new)
    return node_file


async def _allocate_disk_id(node: StorageNode, capacity: int) -> DiskId:
    """Commit a new disk of this node to the control plane and return its ID."""
    control = node.control
    request = control.next_request()
    planned, new = add_disk(control.views, node=node.node_file.node, capacity=capacity, request=request)
    await control.transact(
        planned.compares,
        planned.puts,
        planned.deletes,
        request=request,
        deadline=node.backend.clock.now() + OPERATION_SECONDS,
    )
    return new
