"""The daemon's entry point: runs one node until a signal stops it."""

from __future__ import annotations

import json
import logging
import os
import signal
from collections.abc import AsyncIterator, Callable
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

import trio

from blockstore.codec.erasure import fastest_kernel
from blockstore.codec.files.superblock import NAME as SUPERBLOCK_NAME
from blockstore.config import DISK_KEY_VARIABLES
from blockstore.daemon.default_memory import follow_daemon_budget, read_daemon_budget
from blockstore.daemon.disks.addition import AddDiskService
from blockstore.daemon.disks.disk_set import is_gone, may_start_without_disks
from blockstore.daemon.disks.removal import RemoveDiskService
from blockstore.daemon.disks.replacement import replace_empty_disks
from blockstore.daemon.disks.watch import DISK_PROBE_SECONDS, DiskWatcher, watch_control_directory
from blockstore.daemon.metrics_access import read_token
from blockstore.daemon.network_backend import DaemonBackend
from blockstore.daemon.node import StartFlags, StorageNode, open_node
from blockstore.daemon.schedulers.archives import ArchiveScheduler
from blockstore.daemon.schedulers.backups import BackupScheduler
from blockstore.daemon.schedulers.expiry import ExpiryScheduler
from blockstore.daemon.schedulers.mirrors import MirrorScheduler
from blockstore.daemon.schedulers.webhooks import WebhookScheduler
from blockstore.daemon.setup.addresses import WILDCARD_HOSTS, relocate
from blockstore.daemon.setup.key_rotation import delete_old_keys, settle_keys
from blockstore.daemon.setup.machine_name import read_machine_name
from blockstore.daemon.setup.metrics_address import parse_metrics, read_metrics, save_metrics_address
from blockstore.daemon.setup.node_directory import NodeDirectory, NodeFile, path_exists
from blockstore.daemon.setup.start_checks import check_address, check_mounted
from blockstore.errors import BlockStoreError, FileRefused, NotAStore
from blockstore.ids import KiB, MiB, NodeId
from blockstore.portability import read_resident_bytes
from blockstore.runtime.interfaces import DiskIo
from blockstore.runtime.loop.collector import collect_periodically, short_collections
from blockstore.runtime.loop.shutdown_signals import shutdown_signals
from blockstore.runtime.machine.file_systems import warn_if_unreliable
from blockstore.runtime.machine.ip_address import detect_ip_address
from blockstore.runtime.machine.malloc_tuning import keep_freed_memory
from blockstore.runtime.machine.memory_sharing import MemoryClaim
from blockstore.runtime.machine.service import (
    configure_logging,
    notify_systemd,
    raise_descriptor_limit,
    watchdog_seconds,
)
from blockstore.volume.memory.shares import to_budget_bytes

BASE_BYTES, VOLUME_BYTES, FRAGMENT_BYTES = 256 * MiB, 256 * KiB, 4 * KiB
"""Generous estimates of the memory outside the budget: per process, owned volume and stored fragment."""

log = logging.getLogger("blockstore.daemon")


class RemountWaiter:
    """Remembers the directory of a running node, and waits for it to return.

    Without `control/`, a node cannot keep its promises to the control plane, so it stops as in a crash. The
    process stays, because a service manager does not start a node whose `node.json` is absent. It runs the
    node again only if the same directory returns. Any other one could be a copy that is still incomplete.
    """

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


def run_node(
    directory: Path,
    *,
    metrics_at: str | None = None,
    metrics_token_file: Path | None = None,
    ready_json: bool = False,
    accept_empty_disks: bool = False,
    listen: str | None = None,
    advertise: str | None = None,
    from_copy: bool = False,
    memory_bytes: int | None = None,
) -> None:
    """Run the node in `directory` in the foreground, and return after a signal has stopped it cleanly.

    SIGINT only closes idle journals, which suits stopping a whole cluster. SIGTERM and SIGHUP also hand
    over its volumes and control plane leadership, unless a second SIGTERM arrives. Logs go to stderr.

    Args:
        directory: The node's directory.
        metrics_at: The `host:port` of the metrics endpoint. It is saved like `listen`.
        metrics_token_file: A private file with the token that lets a scrape see names. It is not saved.
        ready_json: Print a JSON line with `node`, `pid`, `address` and `metrics` when the node accepts
            requests.
        accept_empty_disks: Treat empty disks outside the directory as replacements. Otherwise a node
            that has another usable disk starts without them.
        listen: The new address to listen on. It is saved only after a successful start, so a mistake does not
            persist.
        advertise: The new address at which others reach the node. It is saved like `listen`.
        from_copy: Declare that the directory was restored from an older copy, even if no node detects it.
        memory_bytes: The memory budget. By default, the daemons of a machine share a quarter of its memory.
    """
    budget_bytes = None if memory_bytes is None else to_budget_bytes(memory_bytes)
    metrics_override = None if metrics_at is None else parse_metrics(metrics_at)
    metrics_token = None if metrics_token_file is None else read_token(metrics_token_file)
    configure_logging()
    move = partial(relocate, listen=listen, advertise=advertise, detect_address=_detect_address)
    start_flags = StartFlags(has_moved=listen is not None or advertise is not None, is_copy=from_copy)
    node_dir = NodeDirectory(directory)
    run = partial(_run, node_dir, metrics_override, ready_json, accept_empty_disks, move, start_flags)
    remount = RemountWaiter(node_dir)
    while True:
        try:
            with closing(MemoryClaim()) as claim, short_collections():
                trio.run(run, metrics_token, budget_bytes, claim, remount, strict_exception_groups=True)
            return
        except BlockStoreError:
            if not remount.should_wait():
                raise
        if not trio.run(remount.wait):
            return
        # The operator's declarations, such as `accept_empty_disks`, applied only to the first start.
        run = partial(_run, node_dir, None, False, False, lambda stored: stored, StartFlags())


async def _run(
    node_dir: NodeDirectory,
    metrics_override: tuple[str, int] | None,
    ready_json: bool,
    accept_empty_disks: bool,
    move: Callable[[NodeFile], NodeFile],
    start_flags: StartFlags,
    metrics_token: bytes | None,
    budget_bytes: int | None,
    claim: MemoryClaim,
    remount: RemountWaiter,
) -> None:
    """Prepare the process, run the startup checks, and run the node until a signal stops it."""
    with trio.open_signal_receiver(*shutdown_signals()) as signals:
        raise_descriptor_limit()
        keep_freed_memory()
        fastest_kernel()  # Load it now, before an upgrade can replace the files.
        stored = node_dir.read()
        node_file = move(stored)
        if node_file.security == "embedded":
            raise NotAStore(str(node_dir.path), "it is an embedded store, which cannot run as a daemon")
        if node_dir.unlock(stored) is None and any(map(os.environ.get, DISK_KEY_VARIABLES)):
            log.warning("disk_key_unused node=%d: The node was created without encryption.", stored.node)
        if node_file.host in WILDCARD_HOSTS:
            log.warning(
                "Other machines cannot reach this node at %s. Pass its address with --advertise.",
                node_file.host,
            )
        # Passing the same --listen on every start does not count as a move.
        start_flags = replace(
            start_flags, has_moved=start_flags.has_moved and node_file.reached != stored.reached
        )
        start_flags = replace(start_flags, machine=read_machine_name(node_dir))
        metrics_at = metrics_override or read_metrics(node_dir)
        if node_file.security != "plain":  # A node without TLS is restricted to loopback elsewhere.
            check_address(node_file.bound.host, node_file.bound.port, "--listen")
        check_address(*metrics_at, "--metrics")
        await settle_keys(node_dir, node_file.node)
        new_backend = partial(DaemonBackend, node_dir, node_file, metrics_at)
        if not accept_empty_disks and await may_start_without_disks(node_file, new_backend):
            start_flags = replace(start_flags, allows_missing_disks=True)
        else:
            if not accept_empty_disks:
                check_mounted(node_file)
            node_dir.make_folders(node_file, include_external=accept_empty_disks)
            node_file = await replace_empty_disks(
                node_file,
                new_backend,
                node_dir.write,
                accept_external=lambda _: accept_empty_disks,
                start_flags=start_flags,
            )
        warn_if_unreliable([node_dir.path, *(node_dir.path / disk.directory for disk in node_file.disks)])
        memory_bytes = budget_bytes or read_daemon_budget(claim)
        backend = DaemonBackend(node_dir, node_file, metrics_at, memory_bytes, metrics_token)
        async with open_node(node_file, backend, start_flags=start_flags) as node:
            if node_file != stored:
                node_dir.write(node_file)
            if metrics_override is not None:
                save_metrics_address(node_dir, metrics_override)
            remount.on_started(node)
            for path in node_dir.find_foreign_disks(node_file):
                node.report_foreign_disk(path)
            bundle = str(node_dir.bundle.resolve()) if node_file.security == "tls" else ""
            backups = BackupScheduler(
                node.control, node.backend.clock, f"tcp://{node_file.reached.address}", bundle
            )
            expiry = ExpiryScheduler(
                node.control, node.backend.clock, f"tcp://{node_file.reached.address}", bundle
            )
            mirrors = MirrorScheduler(
                node.control, node.backend.clock, f"tcp://{node_file.reached.address}", bundle
            )
            webhooks = WebhookScheduler(node.control, node.host, f"tcp://{node_file.reached.address}", bundle)
            archives = ArchiveScheduler(node.control, node.backend.clock, is_embedded=False)
            new_disks = AddDiskService(node, node_dir)
            node.on_add_disk = new_disks.take
            removals = RemoveDiskService(node, node_dir)
            node.on_remove_disk = removals.take
            async with trio.open_nursery() as nursery:
                nursery.start_soon(node.guard.wrap("backups", backups.run))
                nursery.start_soon(node.guard.wrap("expiry", expiry.run))
                nursery.start_soon(node.guard.wrap("archive checks", archives.run))
                nursery.start_soon(node.guard.wrap("mirrors", mirrors.run))
                nursery.start_soon(node.guard.wrap("webhooks", webhooks.run))
                nursery.start_soon(node.guard.wrap("admission check", node.admission_monitor.run))
                nursery.start_soon(node.guard.wrap("adding disks", new_disks.run))
                nursery.start_soon(node.guard.wrap("removing disks", removals.run))
                nursery.start_soon(node.guard.wrap("disk probes", DiskWatcher(node).run))
                nursery.start_soon(node.guard.wrap("deleting old keys", _delete_retired_keys, node, node_dir))
                nursery.start_soon(watch_control_directory, node)
                nursery.start_soon(_ping_watchdog)
                nursery.start_soon(
                    collect_periodically,
                    read_resident_bytes,
                    partial(_expected_bytes, node),
                    node.control.idle.wait_for_checks,
                )
                if budget_bytes is None:
                    nursery.start_soon(
                        node.guard.wrap("memory budget", follow_daemon_budget, claim, node.memory)
                    )
                nursery.start_soon(_report_readiness, node, ready_json)
                stop_signal = await _next_signal(node_file.node, signals)
                remount.on_stopping()
                nursery.cancel_scope.cancel()
            notify_systemd("STOPPING=1", f"STATUS=Node {node_file.node} is handing over its volumes.")
            node.control.save_members()  # `cluster readdress` reads this file.
            node.disk_set.expect_clean_close()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(_cancel_at_signal, node_file.node, signals, nursery.cancel_scope)
                await (node.close_journals() if stop_signal is signal.SIGINT else node.hand_over())
                nursery.cancel_scope.cancel()


def _expected_bytes(node: StorageNode) -> int:
    """Return the most memory that the node should need with its current volumes and fragments."""
    n_fragments = sum(disk.stats().n_fragments for disk in node.disks.values())
    contents_bytes = VOLUME_BYTES * len(node.host.owned()) + FRAGMENT_BYTES * n_fragments
    return BASE_BYTES + node.memory.budget.shares.total + contents_bytes


async def _report_readiness(node: StorageNode, ready_json: bool) -> None:
    """Report readiness on stdout, to the service manager and in the log.

    The stdout line is printed as soon as no peer rejects this node, even without a quorum, because callers
    that start nodes one by one wait for it. The log reports when the node has joined the control plane.
    """
    node_file = node.node_file
    await node.admission_monitor.wait_admitted()
    await node.control.releases_checked()
    notify_systemd("READY=1", f"STATUS=Node {node_file.node} is waiting for the control plane leader.")
    if ready_json:
        ready = {
            "node": node_file.node,
            "pid": os.getpid(),
            "address": node_file.reached.address,
            "metrics": node.metrics_address,
        }
        print(json.dumps(ready), flush=True)
    if not node.control.has_started:
        log.info("node_waits node=%d why='the control plane leader has not been reached yet'", node_file.node)
    await node.control.started()
    log.info(
        "node_ready node=%d address=%s:%d pid=%d", node_file.node, node_file.host, node_file.port, os.getpid()
    )
    notify_systemd(f"STATUS=Node {node_file.node} is serving at {node_file.reached.address}.")


async def _delete_retired_keys(node: StorageNode, node_dir: NodeDirectory) -> None:
    """Delete the node's previous keys once its start is committed, which retires them."""
    await node.control.started()
    await trio.to_thread.run_sync(delete_old_keys, node_dir)


async def _ping_watchdog() -> None:
    """Ping the systemd watchdog, so that systemd restarts the daemon if the event loop stalls."""
    while period := watchdog_seconds():
        notify_systemd("WATCHDOG=1")
        await trio.sleep(period)


def _detect_address(wildcard: str) -> str:
    """Detect and log the IP address to advertise for a wildcard listen address."""
    address = detect_ip_address(wildcard)
    if address:
        log.info("address_detected listen=%s advertise=%s source='default route'", wildcard, address)
    return address


async def _next_signal(node: NodeId, signals: AsyncIterator[int]) -> signal.Signals:
    """Wait for the next shutdown signal, log it and return it."""
    number = signal.Signals(await anext(signals))
    log.info("node_stopping node=%d signal=%s", node, number.name)
    return number


async def _cancel_at_signal(node: NodeId, signals: AsyncIterator[int], scope: trio.CancelScope) -> None:
    """Cancel the handover on a second signal. Ignore SIGHUP, which a closing terminal may send twice."""
    while await _next_signal(node, signals) is signal.SIGHUP:
        pass
    scope.cancel()
