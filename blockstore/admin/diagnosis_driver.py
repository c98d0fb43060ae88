"""The I/O driver of `blockstore doctor`, which inspects this machine and a store.

It also handles stores that cannot be opened. `diagnosis.py` interprets the results. All calls block, and
nothing is modified beyond what opening an embedded store modifies.
"""

from __future__ import annotations

import errno
import os
import platform
import resource
import sys
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from blockstore.admin.credential_check import check_credentials
from blockstore.admin.diagnosis import (
    DiagnosticFinding,
    DiskDirectoryInfo,
    DiskFileSystem,
    LocalMachine,
    check_administrators,
    check_disk_space,
    check_disks,
    check_level,
    check_machine,
    check_nodes,
    check_shared_file_systems,
    check_status,
    finding_from_error,
    list_file_systems,
)
from blockstore.admin.encryption_check import check_encryption, list_encryption
from blockstore.api import blocking
from blockstore.api.opening import load_identity
from blockstore.client.location import ClusterLocation, EmbeddedLocation, read_config, resolve
from blockstore.codec.erasure import fastest_kernel
from blockstore.codec.files.superblock import NAME as SUPERBLOCK
from blockstore.codec.messages import Status
from blockstore.daemon.setup.embedded_directories import find_directories
from blockstore.daemon.setup.node_directory import LOOPBACK, NodeDirectory, NodeFile
from blockstore.daemon.setup.shared_file_systems import read_machine_disks
from blockstore.errors import BlockStoreError, InvalidRequest, PermissionDenied, StoreLocked
from blockstore.runtime.disk.real_disk import lacks_inodes
from blockstore.runtime.interfaces import host_port
from blockstore.runtime.machine.encryption import read_encryption
from blockstore.runtime.machine.file_system_id import read_file_system_id
from blockstore.runtime.machine.file_systems import describe_unreliable
from blockstore.runtime.machine.service import DESCRIPTOR_LIMIT
from blockstore.runtime.net.sockets import UNIX_BUFFER_BYTES
from blockstore.version import RELEASE

STORE_SECONDS = 5.0
"""The timeout of each request. It is short because the user is waiting, and a timeout is itself a finding."""


def examine(
    location: str | None = None, credentials: str | None = None, environment: Mapping[str, str] = os.environ
) -> Iterator[DiagnosticFinding]:
    """Yield the findings for this machine and then for the store. Store errors become findings."""
    target: EmbeddedLocation | ClusterLocation | None = None
    location_finding: DiagnosticFinding | None = None
    try:
        target = resolve(location, credentials, environment)
    except InvalidRequest as error:
        is_named = location or environment.get("BLOCKSTORE") or _is_configured(environment)
        location_finding = finding_from_error("store", error, "problem" if is_named else "advice")
    yield from check_machine(
        inspect_machine(),
        DESCRIPTOR_LIMIT,
        UNIX_BUFFER_BYTES,
        has_nodes=target is not None and _has_nodes(target),
    )
    if location_finding is not None:
        yield location_finding
    elif isinstance(target, ClusterLocation):
        yield from _examine_cluster(target)
    elif target is not None:
        yield from _examine_directories(target, credentials)


def _is_configured(environment: Mapping[str, str]) -> bool:
    """Return True if the configuration file names a store or is invalid."""
    try:
        return "store" in read_config(environment)
    except InvalidRequest:
        return True


def _has_nodes(location: EmbeddedLocation | ClusterLocation) -> bool:
    """Return True if the location suggests that a daemon runs on this machine."""
    if isinstance(location, ClusterLocation):
        return any(seed.host in LOOPBACK for seed in location.seeds)
    node_file = _read_node(location.paths[0])
    return isinstance(node_file, NodeFile) and node_file.security != "embedded"


def inspect_machine() -> LocalMachine:
    """Return this machine's platform, Python version, erasure coding kernel and limits."""
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    return LocalMachine(
        platform.system(),
        tuple(sys.version_info[:3]),
        platform.python_implementation(),
        fastest_kernel().name,
        0 if hard == resource.RLIM_INFINITY else hard,
        min(_read_sysctl("net/core/wmem_max"), _read_sysctl("net/core/rmem_max")),
    )


def _read_sysctl(name: str) -> int:
    """Return an integer sysctl value, or 0 if it cannot be read."""
    try:
        return int(Path("/proc/sys", name).read_text())
    except OSError, ValueError:
        return 0


# --- Clusters


def _examine_cluster(location: ClusterLocation) -> Iterator[DiagnosticFinding]:
    """Connect to a cluster and yield findings on its credentials, status and nodes."""
    if location.credentials is not None:
        try:
            load_identity(location)
        except BlockStoreError as error:
            yield finding_from_error("credentials", error)
            return
        yield DiagnosticFinding(
            "credentials", "ok", f"{location.credentials} is readable, and only its owner has access."
        )
    seeds = "tcp://" + ",".join(host_port(seed.host, seed.port) for seed in location.seeds)
    try:
        with blocking.connect(seeds, credentials=location.credentials, timeout=STORE_SECONDS) as store:
            status = store.status(timeout=STORE_SECONDS)
            yield from check_status(status)
            vitals = store.vitals(timeout=STORE_SECONDS)
            unreachable = sorted(
                {int(node.node) for node in status.nodes} - {int(item.told.node) for item in vitals}
            )
            yield from check_nodes(vitals, RELEASE, DESCRIPTOR_LIMIT, unreachable)
            yield from check_shared_file_systems(list_file_systems(vitals))
            yield from check_encryption(list_encryption(vitals))
            yield check_level(status.level or 0, vitals)
            with suppress(PermissionDenied):  # Only administrators may list credentials.
                listed = store.credentials(timeout=STORE_SECONDS)
                if location.credentials is not None:
                    valid = [item for item in listed if not item.revoked and not item.is_access_key]
                    yield check_administrators(sum(item.role == "admin" for item in valid))
                yield from check_credentials(listed)
    except BlockStoreError as error:
        yield finding_from_error("store", error)


# --- Local directories


def _examine_directories(location: EmbeddedLocation, credentials: str | None) -> Iterator[DiagnosticFinding]:
    """Yield findings on a local store or node directory, its disks and any embedded data."""
    try:
        paths = find_directories(location.paths, create=False)
    except BlockStoreError as error:
        yield finding_from_error("store", error)
        return
    first = paths[0]
    node_file = _read_node(first)
    if isinstance(node_file, BlockStoreError):
        yield finding_from_error("store", node_file)
        return
    if node_file is None:
        step = "Open the store to finish creating it."
        yield DiagnosticFinding(
            "store", "advice", f"The creation of the store in {first} was interrupted.", step
        )
        return
    disks = [_inspect_disk(first / disk.directory) for disk in node_file.disks]
    if any(not disk.error and check_disk_space(disk).verdict != "ok" for disk in disks):
        with suppress(BlockStoreError):  # The findings then say that the garbage is unknown.
            disks = _with_reclaimable(disks, node_file, _fetch_status(paths, node_file, credentials))
    yield from check_disks(disks)
    yield from check_shared_file_systems(_inspect_file_systems(first, node_file))
    directories = (first, *(first / disk.directory for disk in node_file.disks))
    yield from check_encryption(
        {
            str(path): "encrypted" if node_file.is_encrypted else read_encryption(read_file_system_id(path))
            for path in directories
        }
    )
    version = f"format version {node_file.version}"
    if node_file.security != "embedded":
        try:
            NodeDirectory(first).unlock(node_file)
        except BlockStoreError as error:  # A service may get its key in a way that this user cannot.
            yield finding_from_error("encryption", error, "advice")
        address = f"tcp://{node_file.reached.address}"
        message = f"{first} is node {node_file.node} of cluster {node_file.name} ({version})."
        step = f"To check the cluster, run `blockstore doctor --store {address}` with a credential for it."
        yield DiagnosticFinding("store", "ok", message, step)
        return
    yield DiagnosticFinding("store", "ok", f"{first} is an embedded store ({version}).")
    try:
        with blocking.open(paths, create=False, timeout=STORE_SECONDS) as store:
            yield from check_status(store.status(timeout=STORE_SECONDS))
            with suppress(PermissionDenied):  # Another process has opened the store for reading only.
                yield from check_credentials(store.credentials(timeout=STORE_SECONDS))
    except StoreLocked as error:
        yield finding_from_error("data", error, "advice")
    except BlockStoreError as error:
        yield finding_from_error("data", error)


def _fetch_status(paths: tuple[Path, ...], node_file: NodeFile, credentials: str | None) -> Status:
    """Return the status of the embedded store, or of the cluster that the node belongs to."""
    if node_file.security == "embedded":
        store = blocking.open(paths, create=False, timeout=STORE_SECONDS)
    else:
        address = f"tcp://{node_file.reached.address}"
        store = blocking.connect(address, credentials=credentials, timeout=STORE_SECONDS)
    with store:
        return store.status(timeout=STORE_SECONDS)


def _with_reclaimable(
    disks: list[DiskDirectoryInfo], node_file: NodeFile, status: Status
) -> list[DiskDirectoryInfo]:
    """Return the node's disks, each with the garbage of all those on its file system."""
    if status.cluster != node_file.name:
        return disks
    by_disk = {usage.disk: usage.reclaimable_bytes for usage in status.space}
    file_systems = [read_file_system_id(disk.path) or disk.path for disk in disks]
    totals = dict.fromkeys(file_systems, 0)
    for location, name in zip(node_file.disks, file_systems, strict=True):
        totals[name] += by_disk.get(location.disk, 0)
    return [
        replace(disk, reclaimable_bytes=totals[name]) for disk, name in zip(disks, file_systems, strict=True)
    ]


def _read_node(directory: Path) -> NodeFile | BlockStoreError | None:
    """Return the node file, the error from reading it, or None if it was never completely created."""
    node = NodeDirectory(directory)
    try:
        return node.read() if node.exists() else None
    except BlockStoreError as error:
        return error


def _inspect_disk(disk: Path) -> DiskDirectoryInfo:
    """Return the space and file system properties of a disk directory, or its access error."""
    try:
        stats = os.statvfs(disk)
    except OSError as error:
        return DiskDirectoryInfo(str(disk), error=error.strerror or str(error))
    free_bytes, total_bytes = stats.f_bavail * stats.f_frsize, stats.f_blocks * stats.f_frsize
    direct, unreliable = _can_write_directly(disk / SUPERBLOCK), describe_unreliable(disk)
    return DiskDirectoryInfo(
        str(disk),
        free_bytes,
        total_bytes,
        direct,
        unreliable=unreliable,
        is_out_of_inodes=lacks_inodes(stats),
    )


def _inspect_file_systems(directory: Path, node_file: NodeFile) -> list[DiskFileSystem]:
    """Return a node's disks and, for a daemon, the other disks of this machine on their file systems.

    An embedded store is usually on the root file system, next to other stores, so neither is reported.
    """
    is_daemon, root = node_file.security != "embedded", read_file_system_id("/")
    disks: dict[Path, DiskFileSystem] = {}
    for location in node_file.disks:
        path = Path(os.path.realpath(directory / location.directory))
        if file_system := read_file_system_id(path):
            is_inside = not Path(location.directory).is_absolute()
            disks[path] = DiskFileSystem(str(path), file_system, is_daemon and file_system == root, is_inside)
    own = {disk.file_system for disk in disks.values()}
    for name, path in read_machine_disks(directory) if is_daemon else ():
        if path not in disks and (file_system := read_file_system_id(path)) in own:
            disks[path] = DiskFileSystem(name, file_system, is_default=True)
    return list(disks.values())


def _can_write_directly(path: Path) -> bool:
    """Return True if the file system supports O_DIRECT. The test opens a file but writes nothing."""
    try:
        os.close(os.open(path, os.O_RDONLY | os.O_CLOEXEC | getattr(os, "O_DIRECT", 0)))
    except OSError as error:
        return error.errno != errno.EINVAL
    return hasattr(os, "O_DIRECT")
