"""Opening a node's data key with a master key. These functions block, and change no file."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from blockstore.codec.files.superblock import NAME as SUPERBLOCK_NAME
from blockstore.codec.files.superblock import Superblock, decode_superblock
from blockstore.config import KEY_ID_BYTES, SEALED_MAGIC
from blockstore.daemon.setup.master_key import MasterKeySource
from blockstore.errors import BlockStoreError, KeyRefused
from blockstore.ids import DiskId
from blockstore.runtime.data_key import SLOTS_AT, DataKey, parse_slots

log = logging.getLogger("blockstore.daemon")


def unlock_node(
    path: Path, source: MasterKeySource, key_slots: str, cluster: str, disks: Mapping[DiskId, Path]
) -> DataKey:
    """Return the data key from the `key_slots` of `node.json` or, if they do not open, from a superblock.

    Raises:
        KeyRefused: The master key opens neither, or `control/` belongs to another key.
    """
    own_slots, disk_slots = parse_slots(key_slots), list(_read_disk_slots(cluster, disks))
    key = unlock_slots(path, source, own_slots, *disk_slots)
    for name in ("snapshot-0", "snapshot-1"):
        _check_control(path / "control" / "raft" / name, key)
    if any(slots != own_slots for slots in disk_slots):
        log.warning(
            "key_slots_differ path=%s: node.json and the disks do not accept the same keys, so a former key "
            "may still work. Run `blockstore disk-key change` to rewrite them.",
            path,
        )
    return key


def unlock_slots(path: Path, source: MasterKeySource, *candidates: bytes) -> DataKey:
    """Return the data key from the first key slots that the master key opens, or raise `KeyRefused`."""
    for slots in candidates:
        if (key := DataKey.unwrap(slots, [source.read()])) is not None:
            return key
    raise KeyRefused(f"{path} is encrypted, and {source} does not open it.")


def _read_disk_slots(cluster: str, disks: Mapping[DiskId, Path]) -> Iterator[bytes]:
    """Yield the key slots of each of the node's own disks that is present."""
    for disk, path in disks.items():
        with suppress(OSError, BlockStoreError):
            block = decode_superblock((path / SUPERBLOCK_NAME).read_bytes(), str(path))
            if block == Superblock(disk, cluster):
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
