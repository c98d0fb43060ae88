"""Opening a node's data key with a master key. These functions block, and change no file."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from blockstore.codec.files.superblock import NAME as SUPERBLOCK_NAME
from blockstore.codec.files.superblock import decode_superblock
from blockstore.errors import BlockStoreError, KeyRefused
from blockstore.runtime.data_key import SLOTS_AT, DataKey
from blockstore.runtime.disk.master_key import find_key_source
from blockstore.runtime.interfaces import KEY_ID_BYTES, SEALED_MAGIC

if TYPE_CHECKING:
    from blockstore.daemon.setup.node_directory import NodeDirectory, NodeFile

log = logging.getLogger("blockstore.daemon")


def unlock_node(directory: NodeDirectory, node_file: NodeFile) -> DataKey:
    """Return the data key from `node.json` or, if that is damaged or outdated, from a superblock.

    Raises:
        KeyRefused: The master key is missing or opens neither, or `control/` belongs to another key.
    """
    own_slots, disk_slots = b"", list(_read_disk_slots(directory, node_file))
    with suppress(ValueError):
        own_slots = bytes.fromhex(node_file.key_slots or "")
    key = unlock_slots(directory, own_slots, *disk_slots)
    _check_control(directory.control / "raft" / "snapshot-0", key)
    if any(slots != own_slots for slots in disk_slots):
        log.warning(
            "key_slots_differ path=%s: node.json and the disks do not accept the same keys, so a former key "
            "may still work. Run `blockstore disk-key change` to rewrite them.",
            directory.path,
        )
    return key


def unlock_slots(directory: NodeDirectory, *candidates: bytes) -> DataKey:
    """Return the data key from the first key slots that the master key opens, or raise `KeyRefused`."""
    source = directory.key_source = directory.key_source or find_key_source()
    if source is None:
        raise KeyRefused(f"{directory.path} is encrypted, and no key was given.")
    for slots in candidates:
        if (key := DataKey.unwrap(slots, [source.read()])) is not None:
            return key
    raise KeyRefused(f"{directory.path} is encrypted, and {source} does not open it.")


def _read_disk_slots(directory: NodeDirectory, node_file: NodeFile) -> Iterator[bytes]:
    """Yield the key slots of each of the node's own disks that is present."""
    for location in node_file.disks:
        with suppress(OSError, BlockStoreError):
            path = directory.path / location.directory / SUPERBLOCK_NAME
            block = decode_superblock(path.read_bytes(), str(path))
            if (block.cluster, block.disk) == (node_file.cluster, location.disk):
                yield block.key_slots


def _check_control(snapshot: Path, key: DataKey) -> None:
    """Refuse another node's `control/` now, because a start rewrites the disks' files before it reads it."""
    try:
        with snapshot.open("rb") as file:
            head = file.read(SLOTS_AT + KEY_ID_BYTES)
            content = head + file.read() if head[SLOTS_AT:] != key.id else b""
    except OSError:
        return  # The start deals with a missing or unreadable file.
    if content.startswith(SEALED_MAGIC):
        DataKey.unseal(key, content, str(snapshot))
