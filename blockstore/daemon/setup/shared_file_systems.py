"""Detection of disk directories that share a file system with another disk of this machine or with `/`.

Such a directory adds neither space nor redundancy, and one on `/` is often a mount point whose disk is not
mounted. Both are allowed, so the results are only warnings. All calls block, and nothing is modified.

The other nodes of the machine are those whose Unix socket the kernel lists, and those whose directories are
next to the node's own. Nodes that this user cannot read are skipped.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path

from blockstore.daemon.setup.node_directory import NodeDirectory
from blockstore.errors import BlockStoreError
from blockstore.runtime.machine.file_system_id import read_file_system_id

SOCKETS = Path("/proc/net/unix")

NEIGHBORS_MAX = 1_000
"""Limit for the entries of one directory that are searched for nodes."""

NAMED_MAX = 3
"""Limit for the other disks that one warning names."""


def describe_shared_file_systems(
    directories: Sequence[Path], node_directory: Path, registered_disks: Iterable[tuple[str, str]] = ()
) -> list[str]:
    """Return one warning for each directory that is on `/` or shares a file system with another disk.

    Args:
        directories: The future disks. One that does not exist is judged by its nearest existing parent.
        node_directory: The directory of their node, or the parent of their nodes. It need not exist.
        registered_disks: The name and file system ID of further disks, such as those in the control plane.
    """
    paths = {Path(os.path.realpath(directory)): directory for directory in directories}
    ids = {path: _read_future_id(path) for path in paths}
    local = list(read_machine_disks(node_directory))  # Disks of two clusters can have the same name.
    others = [(name, file_system) for name, file_system in registered_disks if name not in dict(local)]
    others += [(name, read_file_system_id(path)) for name, path in local if path not in paths]
    root, warnings = read_file_system_id("/"), list[str]()
    for path, directory in paths.items():
        if not ids[path]:
            continue
        names = [str(paths[other]) for other in paths if other != path and ids[other] == ids[path]]
        names += [name for name, file_system in dict.fromkeys(others) if file_system == ids[path]]
        if warning := _describe(directory, names, is_on_root=ids[path] == root):
            warnings.append(warning)
    return warnings


def _describe(directory: Path, names: Sequence[str], *, is_on_root: bool) -> str:
    """Return the warning for a directory that shares a file system with the named disks, or ""."""
    sentences: list[str] = []
    if is_on_root:
        sentences.append(f"{directory} is on the root file system. If it is a mount point, mount its disk.")
    if names:
        more = f" and {len(names) - NAMED_MAX} more" if len(names) > NAMED_MAX else ""
        sentences.append(
            f"{directory} shares a file system with {', '.join(names[:NAMED_MAX])}{more}, so it adds no "
            "space, and one disk failure affects them all."
        )
    return " ".join(sentences)


def _read_future_id(path: Path) -> str:
    """Return the ID of the file system on which the directory is or would be created."""
    return read_file_system_id(
        next(ancestor for ancestor in (path, *path.parents) if os.path.exists(ancestor))
    )


def name_disk(disk: int, node: int, cluster: str) -> str:
    """Return the name of a disk in warnings."""
    return f"disk {disk} of node {node} in cluster {cluster}"


def read_machine_disks(node_directory: Path) -> Iterator[tuple[str, Path]]:
    """Yield the name and the real path of each disk of the nodes that can be found on this machine."""
    node_path = Path(os.path.realpath(node_directory))
    candidates = (
        node_path,
        *_list_entries(node_path),
        *_list_entries(node_path.parent),
        *_read_running_nodes(),
    )
    for candidate in dict.fromkeys(candidates):
        directory = NodeDirectory(candidate)
        with suppress(BlockStoreError, OSError):
            if not directory.exists():
                continue
            node_file = directory.read()
            for location in node_file.disks:
                path = Path(os.path.realpath(candidate / location.directory))
                yield name_disk(location.disk, node_file.node, node_file.name), path


def _list_entries(directory: Path) -> list[Path]:
    """Return the first entries of a directory, or none if it cannot be read."""
    try:
        with os.scandir(directory) as entries:
            return sorted(Path(entry.path) for entry in islice(entries, NEIGHBORS_MAX))
    except OSError:
        return []


def _read_running_nodes() -> list[Path]:
    """Return the directories of the nodes that listen on a Unix socket in this network namespace."""
    try:
        lines = SOCKETS.read_text(errors="surrogateescape").split("\n")
    except OSError:
        return []
    paths = (Path("/", line.partition(" /")[2]) for line in lines)
    return sorted({path.parent for path in paths if path.name == "lanes.sock"})
