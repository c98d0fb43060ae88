"""Joining a cluster with one node for each disk of a machine.

The nodes are subdirectories of one parent directory, and they join one after another. Each join is atomic and
can be repeated (`pending_node.py`), so the same command completes an interrupted run: it skips the disks that
a node in the parent directory lists, and resumes an unfinished node before it begins another.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain, count
from pathlib import Path

from blockstore.codec import credential
from blockstore.codec.files.superblock import NAME as SUPERBLOCK_NAME
from blockstore.codec.join_credential import read_for_joining
from blockstore.codec.messages import NodeView
from blockstore.daemon.setup import setup
from blockstore.daemon.setup.addresses import choose_addresses
from blockstore.daemon.setup.metrics_address import DEFAULT, check_metrics, parse_metrics, read_metrics
from blockstore.daemon.setup.node_directory import (
    NodeDirectory,
    NodeFile,
    list_names,
    parse_listen,
    path_exists,
)
from blockstore.daemon.setup.pending_node import PendingNode
from blockstore.daemon.setup.replacement_plan import ReplacementPlan, plan_replacement
from blockstore.error_codes import describe
from blockstore.errors import AddressInUse, BlockStoreError, InvalidRequest
from blockstore.ids import NodeId
from blockstore.runtime.interfaces import host_port
from blockstore.runtime.machine.ip_address import detect_ip_address

PORT_STEP = 10
"""The distance between the ports of successive nodes: 7440 to 7442, 7450 to 7452, and so on."""
PORT_MAX = 65_535


@dataclass(frozen=True, slots=True)
class NodeAddresses:
    """The address options of `join_cluster`."""

    listen: str
    advertise: str | None = None
    bus_port: int | None = None
    metrics: str = DEFAULT

    def shifted(self, offset: int) -> NodeAddresses:
        """Return the same hosts with `offset` added to every port."""

        def shift(address: str) -> str:
            host, port = parse_listen(address)
            if port + offset >= PORT_MAX:
                raise InvalidRequest(f"There are too few free ports above {address}. Choose a lower port.")
            return host_port(host, port + offset)

        return NodeAddresses(
            shift(self.listen),
            self.advertise and shift(self.advertise),
            self.bus_port and self.bus_port + offset,
            DEFAULT if self.metrics == DEFAULT else shift(self.metrics),
        )

    def bound_ports(self) -> set[tuple[str, int]]:
        """Return the hosts and ports that the node would listen on."""
        _, bound = choose_addresses(self.listen, self.advertise, self.bus_port, detect_ip_address)
        check_metrics(metrics := parse_metrics(self.metrics), bound)
        return {(bound.host, bound.port), (bound.host, bound.bus_port), *([metrics] if metrics[1] else [])}


@dataclass(frozen=True, slots=True)
class DiskNode:
    """The node that serves a disk."""

    disk: Path
    directory: Path
    node: NodeId
    address: str
    is_new: bool


def join_per_disk(
    parent: Path,
    *,
    store: str,
    credentials: Path | None,
    addresses: NodeAddresses,
    disks: Sequence[Path],
    zone: tuple[str, ...],
    machine: str,
    on_joined: Callable[[DiskNode], None] = lambda node: None,
    disk_class: str = "",
    replacing: ReplacementPlan | None = None,
    accept_loss: bool = False,
    master_keys: Sequence[bytes] = (),
    allows_unencrypted: bool = False,
) -> list[DiskNode]:
    """Create a node in `parent` for each disk that has none there, and return the nodes of all the disks.

    The first join removes all nodes of `replacing`, and the new nodes prefer their ports.

    Raises:
        InvalidRequest: A disk is listed twice, or the credential admits too few nodes. Nothing was changed.
    """
    _check_disks(parent, disks)
    siblings = _read_nodes(parent)
    owners = _find_owners(siblings)
    new_disks = [disk for disk in disks if disk.resolve() not in owners]
    for disk in disks:
        if disk not in new_disks:
            _check_joined(disk, NodeDirectory(owners[disk.resolve()]), store)
    names = choose_names(new_disks, {path.name for path in siblings})
    for disk in new_disks:
        PendingNode(parent / names[disk], [disk]).check()
    certificates = _unused_certificates(credentials, siblings, len(new_disks)) if new_disks else []
    old_ports = () if replacing is None else replacing.ports
    for disk in sorted(new_disks, key=lambda disk: not NodeDirectory(parent / names[disk]).is_begun()):
        directory, chosen = parent / names[disk], _find_free_addresses(addresses, siblings, old_ports)
        setup.join_cluster(
            directory, store=store, credentials=credentials, listen=chosen.listen, bus_port=chosen.bus_port,
            disks=[disk], zone=zone, advertise=chosen.advertise, metrics=chosen.metrics, machine=machine,
            certificate_index=certificates.pop(0), disk_class=disk_class, replacing=replacing,
            accept_loss=accept_loss, master_keys=master_keys, allows_unencrypted=allows_unencrypted,
        )  # fmt: skip
        siblings[directory], owners[disk.resolve()] = NodeDirectory(directory).read(), directory
        on_joined(_disk_node(disk, directory, siblings[directory], is_new=True))
    directories = {disk: owners[disk.resolve()] for disk in disks}
    return [
        _disk_node(disk, directory, siblings[directory], is_new=disk in new_disks)
        for disk, directory in directories.items()
    ]


def fetch_replacement_plan(
    parent: Path, targets: Sequence[str], disks: Sequence[Path], *, store: str, credentials: Path | None
) -> ReplacementPlan:
    """Return the plan for replacing the named nodes or machines with nodes for `disks`."""
    _check_disks(parent, disks)
    siblings = _read_nodes(parent)
    owners = _find_owners(siblings)
    joined = {disk: NodeDirectory(owners[disk.resolve()]) for disk in disks if disk.resolve() in owners}
    for disk, directory in joined.items():
        _check_joined(disk, directory, store)
    if joined:  # The join credential may be used up.
        view = setup.fetch_view_as_node(next(iter(joined.values())), store)
    else:
        view = setup.fetch_view_for_joining(store, credentials)
    directories = [NodeDirectory(parent / name) for name in sorted(list_names(parent))]
    own = [node_file.node for node_file in siblings.values() if node_file.cluster == view.cluster_id]
    plan = plan_replacement(view, targets, directories, own, is_repeated=bool(joined))
    if plan.nodes and len(joined) == len(disks):
        raise InvalidRequest(f"Replacing node {plan.nodes[0]} needs a --disk that has no node yet.")
    return plan


def fetch_sibling(parent: Path, store: str) -> NodeView | None:
    """Return the cluster's record of a node in `parent`, whose machine and zone a new node should share."""
    for path, node_file in _read_nodes(parent).items():
        with suppress(BlockStoreError):  # The node may have been removed.
            view = setup.fetch_view_as_node(NodeDirectory(path), store)
            for node in view.nodes:
                if (view.cluster_id, node.node) == (node_file.cluster, node_file.node):
                    return node
    return None


def choose_names(disks: Sequence[Path], taken: Collection[str]) -> dict[Path, str]:
    """Name each disk after the shortest end of its path that distinguishes it.

    `/mnt/a` becomes `a`. `/mnt/a/data` and `/mnt/b/data` become `a-data` and `b-data`. The names need no
    escaping in a systemd instance name.
    """

    def tail(disk: Path, length: int) -> str:
        text = "-".join(disk.absolute().parts[1:][-length:])
        return re.sub(r"[^A-Za-z0-9_-]+", "_", text).strip("_-")[-100:].lstrip("_-") or "disk"

    names: dict[Path, str] = {}
    for disk in disks:
        lengths = range(1, len(disk.absolute().parts))
        distinct = [
            tail(disk, length)
            for length in lengths
            if all(tail(disk, length) != tail(other, length) for other in disks if other != disk)
        ]
        numbered = [f"{tail(disk, 1)}-{number}" for number in range(1, len(disks) + len(taken) + 2)]
        names[disk] = next(
            name for name in (*distinct, *numbered) if name not in taken and name not in names.values()
        )
    return names


def _check_disks(parent: Path, disks: Sequence[Path]) -> None:
    """Reject arguments with which two nodes would share a directory."""
    if not disks:
        raise InvalidRequest("--per-disk needs at least one --disk.")
    if NodeDirectory(parent).is_begun():
        raise InvalidRequest(
            f"{parent} is the directory of a node. With --per-disk, pass a directory that will hold one "
            "subdirectory for each node."
        )
    for index, disk in enumerate(disks):
        for other in disks[:index]:
            if disk.resolve().is_relative_to(other.resolve()) or other.resolve().is_relative_to(
                disk.resolve()
            ):
                raise InvalidRequest(
                    f"The disks {other} and {disk} are the same directory, or one contains the other."
                )
        if parent.resolve().is_relative_to(disk.resolve()):
            raise InvalidRequest(f"The nodes' directory {parent} cannot be inside the disk {disk}.")


def _check_joined(disk: Path, directory: NodeDirectory, store: str) -> None:
    """Raise an error unless the disk is formatted and its node is a member of the cluster at `store`."""
    node_file = directory.read()
    subject = f"{disk} belongs to node {node_file.node} in {directory.path}"
    if_removed = (
        f"If that node was removed, delete {directory.path}, empty the disk, and run this command again."
    )
    try:
        view = setup.fetch_view_as_node(directory, store)
    except BlockStoreError as error:
        raise InvalidRequest(
            f"{subject}, which cannot connect to the cluster: {describe(error).rstrip('.')}. {if_removed}"
        ) from error
    if view.cluster_id != node_file.cluster or all(node.node != node_file.node for node in view.nodes):
        raise InvalidRequest(f"{subject}, which is not a member of this cluster. {if_removed}")
    if not path_exists(disk / SUPERBLOCK_NAME):
        raise InvalidRequest(
            f"{subject}, but does not contain its data. Mount the disk. If it is dead, stop the node, move "
            f"{directory.path} away, and run this command with `--replace {node_file.node}`."
        )


def _read_nodes(parent: Path) -> dict[Path, NodeFile]:
    """Return the complete nodes in the subdirectories of `parent`."""
    directories = (NodeDirectory(parent / name) for name in sorted(list_names(parent)))
    return {directory.path: directory.read() for directory in directories if directory.exists()}


def _find_owners(siblings: Mapping[Path, NodeFile]) -> dict[Path, Path]:
    """Map the resolved path of each disk to the directory of its node."""
    return {
        (path / location.directory).resolve(): path
        for path, node_file in siblings.items()
        for location in node_file.disks
    }


def _unused_certificates(credentials: Path | None, siblings: Collection[Path], n_nodes: int) -> list[int]:
    """Return the positions of the credential's node certificates that no sibling has taken."""
    presigned = read_for_joining(str(credentials))[1] if credentials else ()
    if not presigned:
        return [0] * n_nodes  # An admin credential signs certificates as they are needed.
    bundles = (NodeDirectory(path).bundle for path in siblings)
    taken = {credential.read_bundle(str(path)).fingerprint for path in bundles if path.exists()}
    unused = [index for index, bundle in enumerate(presigned) if bundle.fingerprint not in taken]
    if len(unused) < n_nodes:
        raise InvalidRequest(
            f"The new disks need {n_nodes} node certificate{'' if n_nodes == 1 else 's'}, but {credentials} "
            f"has {len(unused)} left. Create a credential with `blockstore credential create NAME --role "
            f"join --nodes {n_nodes}`."
        )
    return unused


def _find_free_addresses(
    first: NodeAddresses, siblings: Mapping[Path, NodeFile], preferred_ports: Sequence[int]
) -> NodeAddresses:
    """Return the first addresses that neither a sibling, which may be stopped, nor another program uses.

    The advertised `preferred_ports` are tried first, if they are in the sequence that starts at `first`.
    """
    taken = {port for file in siblings.values() for port in (file.bound.port, file.bound.bus_port)}
    taken |= {read_metrics(NodeDirectory(path))[1] for path in siblings}
    distances = (port - parse_listen(first.advertise or first.listen)[1] for port in preferred_ports)
    preferred = (offset for offset in distances if offset >= 0 and offset % PORT_STEP == 0)
    offsets = chain(preferred, count(0, PORT_STEP))
    while True:
        candidate = first.shifted(next(offsets))
        bound = candidate.bound_ports()
        if taken.isdisjoint(port for _, port in bound):
            try:
                for host, port in bound:
                    setup.try_to_listen(host, port)
            except AddressInUse:
                continue
            return candidate


def _disk_node(disk: Path, directory: Path, node_file: NodeFile, *, is_new: bool) -> DiskNode:
    return DiskNode(disk, directory, node_file.node, node_file.reached.address, is_new)
