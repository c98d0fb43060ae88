"""Startup checks for resources that a booting machine may still lack: network addresses and mounted disks.

The checks block and change nothing, so the service manager can simply restart the daemon.
"""

from __future__ import annotations

import errno
import os
import socket
from pathlib import Path

from blockstore.codec.files.superblock import NAME as SUPERBLOCK_NAME
from blockstore.codec.files.superblock import Superblock
from blockstore.daemon.setup.disk_identity import check_not_swapped, read_valid_superblock
from blockstore.daemon.setup.node_directory import DiskLocation, NodeFile, list_names, path_exists
from blockstore.errors import FileRefused, NotAStore, Unavailable
from blockstore.node.disk.slots_driver import FOLDER
from blockstore.runtime.interfaces import host_port

ACCEPT_EMPTY = "run `blockstore node start` once with --accept-empty-disks"


def check_address(host: str, port: int, option: str) -> None:
    """Raise `Unavailable` if this machine does not have the address or cannot resolve the name.

    `option` is the `node start` option that changes the address. Other errors are left to the listener.
    """
    try:
        family, kind, protocol, _, address = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)[0]
        with socket.socket(family, kind, protocol) as probe:
            probe.bind(address)
    except UnicodeError:
        return  # The name is invalid, so waiting would not help.
    except OSError as error:
        if isinstance(error, socket.gaierror):
            reason = f"the host name cannot be resolved ({error.strerror})"
        elif error.errno in (errno.EADDRNOTAVAIL, errno.ENODEV):
            reason = "this machine does not have that address"
        else:
            return
        missing = Unavailable(f"Cannot listen on {host_port(host, port)}: {reason}.")
        missing.next_step = (
            "Start the node again when the network is up. If the address is wrong or has changed, start it "
            f"once with {option} HOST:PORT."
        )
        raise missing from error


def check_mounted(node_file: NodeFile) -> None:
    """Raise `NotAStore` if a disk outside the node's directory is missing, or another one is in its place.

    The check does not lock the disk. A lock file would be hidden by a later mount, and a mount point owned by
    root would reject it.
    """
    for location in node_file.disks:
        path = Path(location.directory)
        if not path.is_absolute():
            continue
        try:
            if not path_exists(path / SUPERBLOCK_NAME) and not _has_fragments(path):
                raise not_mounted_error(location, ACCEPT_EMPTY)
            check_not_swapped(path, location.disk, node_file)
        except FileRefused as error:
            if _is_bare_mount_point(path):
                error.next_step = (
                    f"Check that the file system of disk {location.disk} is mounted: {path} belongs to root "
                    "and is not a mount point. If the data is stored in that directory itself, run `chown "
                    f"-R USER {path}`."
                )
            raise


def not_mounted_error(location: DiskLocation, how_to_accept: str) -> NotAStore:
    """Build the error for a disk directory whose file system appears not to be mounted."""
    error = NotAStore(
        location.directory,
        f"it should contain disk {location.disk} of this node, but that disk's files are missing. Check that "
        f"its file system is mounted. If it is a replacement disk, {how_to_accept}",
    )
    error.next_step = (
        "Mount the file system and try again. Accepting empty disks permanently gives up every disk that "
        "is not mounted."
    )
    return error


def empty_disk_error(location: DiskLocation, cluster: str, how_to_accept: str) -> NotAStore:
    """Build the error for a disk directory without fragment files, which may or may not be mounted."""
    if read_valid_superblock(Path(location.directory)) != Superblock(location.disk, cluster):
        return not_mounted_error(location, how_to_accept)
    error = NotAStore(
        location.directory,
        f"disk {location.disk} is mounted there, but all files in its {FOLDER} directory were deleted",
    )
    error.next_step = (
        "If the files were only moved, move them back. Otherwise check with `blockstore cluster status` that "
        f"all data is readable without this node, and {how_to_accept}. The disk then gets a new ID, and its "
        "data is rebuilt from the other disks."
    )
    return error


def _has_fragments(path: Path) -> bool:
    """Return True if the disk's fragment directory exists and is not empty."""
    return os.path.isdir(path / FOLDER) and bool(list_names(path / FOLDER))


def _is_bare_mount_point(path: Path) -> bool:
    """Return True if the path is owned by root and has nothing mounted on it."""
    try:
        return path.stat().st_uid == 0 and not os.path.ismount(path)
    except OSError:
        return False
