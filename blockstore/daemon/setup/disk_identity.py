"""Identification of a directory that already holds a disk, so that an operator does not wipe it by mistake.

Functions that take a path block and change nothing. They do not lock the disk, which a node may be using.
"""

from __future__ import annotations

import os
from pathlib import Path

from blockstore.codec.files.superblock import NAME as SUPERBLOCK_NAME
from blockstore.codec.files.superblock import Superblock, decode_superblock
from blockstore.control.state.views import Views
from blockstore.daemon.setup.node_directory import NodeFile
from blockstore.daemon.setup.shared_file_systems import read_machine_disks
from blockstore.errors import BlockStoreError, NotAStore, of_store_file
from blockstore.ids import DiskId

CHECK_BEFORE_WIPING = (
    "Use an empty directory. Do not delete these files unless you are sure that the disk's cluster no longer "
    "needs them. `blockstore node add-disk` on that cluster reports whether the disk is still a member."
)


def read_valid_superblock(disk: Path) -> Superblock | None:
    """Return the disk's superblock, or None if it has no valid one.

    Raise `FileRefused` if access is denied.
    """
    try:
        return decode_superblock((disk / SUPERBLOCK_NAME).read_bytes(), str(disk))
    except PermissionError as error:
        raise of_store_file(error, str(disk)) from error
    except OSError, BlockStoreError:
        return None


def check_not_swapped(path: Path, expected: DiskId, node_file: NodeFile) -> None:
    """Raise `NotAStore` if `path` holds another of the node's disks."""
    block = read_valid_superblock(path)
    others = {location.disk for location in node_file.disks} - {expected}
    if block is not None and block.cluster == node_file.cluster and block.disk in others:
        error = NotAStore(
            str(path), f"it is disk {block.disk} of this cluster, but disk {expected} was expected"
        )
        error.next_step = (
            "The mount points may be swapped. Mount each disk at its original path, and try again. Do not "
            "erase or replace either disk."
        )
        raise error


def identify_disk(path: Path, node_directory: Path) -> str:
    """Return a phrase that names the disk in `path` without asking its cluster, or "" if there is no disk.

    The disk's node is named if it can be found on this machine, starting from `node_directory`.
    """
    if not os.path.isfile(path / SUPERBLOCK_NAME):
        return ""
    try:
        superblock = read_valid_superblock(path)
    except BlockStoreError:
        superblock = None
    if superblock is None:
        return "a disk whose superblock cannot be read"
    phrase = f"disk {superblock.disk} of the cluster with ID {superblock.cluster}"
    for name, real_path in read_machine_disks(node_directory):
        if real_path == path.resolve():
            return f"{phrase}, and a node on this machine lists the directory as {name}"
    return phrase


def describe_membership(path: Path, superblock: Superblock, views: Views) -> str:
    """Return the message for a disk of this cluster that cannot be added. `views` must be up to date."""
    disk, record = superblock.disk, views.disk(superblock.disk)
    start = f"Cannot add {path}: it holds disk {disk} of this cluster (ID {superblock.cluster})"
    if record is not None:
        return (
            f"{start}, or a copy of it. That disk is still a member, on node {record.node}. Do not delete "
            f"its files. To reuse it, first run `blockstore node remove-disk {disk} --wait`."
        )
    if disk >= views.next_id("disk"):
        return f"{start}, but the cluster has no record of that disk. Use an empty directory."
    return (
        f"{start}, which is no longer a member and will never be used again. To add it as a new disk, first "
        "delete its files."
    )
