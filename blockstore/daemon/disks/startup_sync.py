"""Making an embedded store durable before recovery trusts it, if possible without `syncfs`.

An embedded store shares its file system, and `syncfs` waits for the writes of every other program. A small
disk therefore syncs its own files, and a large one relies on the marker of a clean close. In any doubt, the
file system is synced. docs/design/embedded.md lists the crash points. All functions block.
"""

from __future__ import annotations

import logging
import time
from array import array
from pathlib import Path

from blockstore.codec.files.sync_marker import NAME as MARKER
from blockstore.codec.files.sync_marker import encode_sync_marker
from blockstore.daemon.setup.node_directory import NodeDirectory
from blockstore.errors import BlockStoreError
from blockstore.runtime.disk import file_sync
from blockstore.runtime.disk.directory_lock import LOCK_NAME
from blockstore.runtime.disk.real_disk import translate_os_error
from blockstore.runtime.interfaces import DiskIo

log = logging.getLogger("blockstore.daemon")

CLOSING_SECONDS_MAX = 3.0
"""The time that a close spends on syncing files before it gives up the marker."""

_IGNORED = (LOCK_NAME, MARKER, "lost+found")


def sync_node_files(directory: NodeDirectory) -> None:
    """Make `node.json` and `control/` durable, which a killed process or a copy may have left unsynced."""
    try:
        listing = file_sync.read_listing(directory.control, _IGNORED)
        if not (
            listing is not None
            and file_sync.try_sync_paths([directory.path / "node.json"])
            and file_sync.try_sync_files(directory.control, listing.files, listing.directories)
        ):
            file_sync.sync_file_system(directory.control)
    except OSError as error:
        raise translate_os_error(error, str(directory.path)) from error


class StartupSync:
    """Syncs one locked disk when it is opened, and prepares the next open when it is closed."""

    def __init__(self) -> None:
        self._durable: array[int] | None = None
        """The hashes of the stamps that were durable at the open, or None if they are unknown."""

    def sync(self, disk: DiskIo) -> None:
        """Withdraw the marker durably, and make all of the disk's files and names durable."""
        root = Path(disk.path)
        try:
            marker = disk.read_file(MARKER)
            disk.remove(MARKER)
        except BlockStoreError:
            marker = None
        listing = file_sync.read_listing(root, _IGNORED)
        if listing is None:
            file_sync.sync_file_system(root)
            return
        newest = set(listing.find_newest())
        is_unchanged = marker == encode_sync_marker(listing.files)
        if not file_sync.try_sync_files(root, newest if is_unchanged else listing.files, listing.directories):
            file_sync.sync_file_system(root)
        self._durable = array("q", (hash(file) for file in listing.files if file not in newest))

    def write_marker(self, disk: DiskIo) -> None:
        """Sync what has changed on a large, idle disk and write its marker. A failure only costs time."""
        root = Path(disk.path)
        if self._durable is None or (listing := file_sync.read_listing(root, _IGNORED)) is None:
            return
        if len(listing.files) + len(listing.directories) <= file_sync.N_SYNCS_MAX:
            return
        durable = set(self._durable)
        # Writes are already durable, but preallocations, holes and other programs' changes are not.
        changed = [file for file in listing.files if hash(file) not in durable]
        deadline = time.monotonic() + CLOSING_SECONDS_MAX
        try:
            for file in changed:
                if time.monotonic() > deadline or not file_sync.try_sync_paths([root / file.name]):
                    return
            if file_sync.try_sync_files(root, (), listing.directories):
                disk.replace_file(MARKER, encode_sync_marker(listing.files))
        except (OSError, BlockStoreError) as error:
            log.info("sync_marker_not_written directory=%s why=%s", root, error)
