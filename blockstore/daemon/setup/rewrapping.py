"""Changing the master key or the recovery key of a stopped node or a closed embedded store.

The data key stays the same. Its wrappings are replaced on each disk and then in `node.json`, so after an
interruption both the old and the new key open the node, and either can repeat the change.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import replace

from blockstore.daemon.setup.embedded_directories import find_disks
from blockstore.daemon.setup.embedded_home import claim_disks
from blockstore.daemon.setup.metadata_copies import NAME as CONTROL_COPY
from blockstore.daemon.setup.node_directory import NodeDirectory
from blockstore.errors import BlockStoreError, InvalidRequest, NotAStore, NotFound, of_store_file
from blockstore.node.disk.formatting import check_disk, read_superblock, write_superblock
from blockstore.runtime.data_key import DataKey, format_slots, split_wraps
from blockstore.runtime.disk.directory_lock import DirectoryLock
from blockstore.runtime.disk.real_disk import RealDisk, inspect_real_disk, open_real_disk


async def change_master_key(directory: NodeDirectory, master: bytes, *, is_recovery: bool = False) -> None:
    """Let `master` open the node in place of its current master key, or of its recovery key.

    Raises:
        KeyRefused: The directory's key source does not open the node.
        StoreLocked: The node is running or the store is open.
        NotAStore: A disk is missing. It would still open with the old key.
    """
    if directory.unlock(directory.read()) is None:
        raise InvalidRequest(f"{directory.path} is not encrypted, so it has no key to change.")
    async with AsyncExitStack() as stack:
        with suppress(NotFound):  # If `control/` is lost, the disks' locks still exclude the node.
            stack.enter_context(DirectoryLock.take(directory.control))
        node_file = directory.read()
        key = directory.unlock(node_file)
        assert key is not None
        if node_file.security == "embedded":  # A copy must not change the disks of its original.
            node_file = find_disks(directory, node_file, [directory.path], accept_empty_disks=False)
            claim_disks(directory, node_file, [directory.path])
        disks: list[RealDisk] = []
        for location in node_file.disks:
            path = directory.path / location.directory
            async with inspect_real_disk(path, key=key) as disk:  # A bare mount point gets no lock file.
                try:
                    check_disk(disk, location.disk, node_file.cluster)
                except (NotAStore, NotFound) as error:
                    error.next_step = "Mount or remove that disk, because it would keep the old key."
                    raise
            disks.append(await stack.enter_async_context(open_real_disk(path, key=key)))
        blocks = [block for disk in disks if (block := read_superblock(disk)) is not None]
        copies = [disk.read_file(CONTROL_COPY) for disk in disks]  # These may be refused too.
        key = _rewrap(key, [block.key_slots for block in blocks], master, is_recovery=is_recovery)
        try:
            for disk, block, copy in zip(disks, blocks, copies, strict=True):
                disk.key = key
                write_superblock(disk, block)
                if copy is not None:  # A damaged copy is replaced by an empty one, which is damaged too.
                    disk.replace_file(CONTROL_COPY, copy)
                disk.remove(f"{CONTROL_COPY}.new")
            directory.write(replace(node_file, key_slots=format_slots(key.slots)))
        except (BlockStoreError, OSError) as error:
            failure = (
                error if isinstance(error, BlockStoreError) else of_store_file(error, str(directory.path))
            )
            failure.next_step = "The change is incomplete. Keep both keys until you have repeated it."
            raise failure from error.__cause__


def _rewrap(key: DataKey, disk_slots: Sequence[bytes], master: bytes, *, is_recovery: bool) -> DataKey:
    """Return the rewrapped key, after verifying the wrapping that stays.

    It comes from the key slots that opened the node, which may be outdated. Either the given key
    opens it, or a superblock must confirm it.
    """
    staying = slice(0, 1) if is_recovery else slice(1, None)
    wraps = key.wraps[staying]
    if not any(map(key.is_opened_by_own_master, wraps)) and all(
        split_wraps(slots)[staying] != wraps for slots in disk_slots
    ):
        kind, option = ("master", "without") if is_recovery else ("recovery", "with")
        raise InvalidRequest(
            f"node.json and the disks have different {kind} keys, perhaps after an interrupted change."
        ).with_remedy(f"First set the {kind} key again, {option} --recovery.")
    changed = key.rewrap(master, is_recovery=is_recovery)
    if len(set(changed.wraps)) < len(changed.wraps):
        raise InvalidRequest("The master key and the recovery key must differ.")
    return changed
