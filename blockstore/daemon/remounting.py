"""Suspending a daemon while the file system with the node's own directory is unmounted.

Without `control/`, a node cannot keep its promises to the control plane, so it stops as in a crash. The
process stays, because a service manager does not start a node whose `node.json` is absent. It runs the node
again only if the same directory returns. Any other one could be a copy that is still incomplete.
"""

from __future__ import annotations

import logging
from contextlib import suppress

import trio

from blockstore.codec.files.superblock import NAME as SUPERBLOCK_NAME
from blockstore.daemon.disk_set import is_gone
from blockstore.daemon.disk_watch_driver import DISK_PROBE_SECONDS
from blockstore.daemon.node import StorageNode
from blockstore.daemon.setup.node_directory import NodeDirectory, NodeFile, path_exists
from blockstore.errors import FileRefused, NotAStore
from blockstore.runtime.interfaces import DiskIo
from blockstore.runtime.loop.shutdown_signals import shutdown_signals
from blockstore.runtime.machine.service import notify_systemd

log = logging.getLogger("blockstore.daemon")


class RemountWaiter:
    """Remembers the directory of a running node, and waits for it to return."""

    _node_file: NodeFile

    def __init__(self, directory: NodeDirectory) -> None:
        self._directory = directory
        self._control_disk: DiskIo | None = None
        self._inode: int | None = None

    def on_started(self, node: StorageNode) -> None:
        """Record the identity of the node and its directory."""
        self._control_disk, self._node_file = node.control_disk, node.node_file
        self._inode = self._read_inode()

    def on_stopping(self) -> None:
        """Record that the daemon is to exit, whatever happens to its directory."""
        self._control_disk = None

    def should_wait(self) -> bool:
        """Return True if the node has lost its directory while it was meant to run."""
        return self._control_disk is not None and is_gone(self._control_disk)

    async def wait(self) -> bool:
        """Return True when the directory is back, or False after a shutdown signal.

        Raises:
            NotAStore: Another node directory has taken its place.
        """
        self._control_disk = None
        node, path = self._node_file.node, self._directory.path
        with trio.open_signal_receiver(*shutdown_signals()) as signals:
            log.error("node_directory_gone node=%d: Waiting until %s is mounted again.", node, path)
            notify_systemd(f"STATUS=Node {node} is waiting until {path} is mounted again.")
            while True:
                notify_systemd("WATCHDOG=1")
                with trio.move_on_after(DISK_PROBE_SECONDS):
                    await anext(signals)
                    return False
                with suppress(FileRefused):  # A bare mount point may belong to root.
                    if self._is_back():
                        return True

    def _is_back(self) -> bool:
        """Return True if the directory and one of the node's disks are present. This writes nothing."""
        directory, before = self._directory, self._node_file
        if not directory.exists():
            return False
        current = directory.read()
        if (current.cluster, current.node, self._read_inode()) != (before.cluster, before.node, self._inode):
            error = NotAStore(str(directory.path), "its files were replaced while the node was running")
            error.next_step = "Check that the right file system is mounted, and start the node again."
            raise error
        return any(path_exists(directory.path / disk.directory / SUPERBLOCK_NAME) for disk in current.disks)

    def _read_inode(self) -> int | None:
        """Return the inode number of `control/`. Unlike the device number, it survives a remount."""
        try:
            return self._directory.control.stat().st_ino
        except OSError:
            return None
