"""Telling a copy of an embedded store's first directory from a moved one.

`node.json` holds the absolute paths of the other directories, so a copy would write to its original's disks.
`home.json` records where the first directory was last opened. If a store is still there, this is a copy.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Sequence
from pathlib import Path

from blockstore.daemon.setup.node_directory import DISK_SUBDIRECTORY, NodeDirectory, NodeFile, write_json
from blockstore.errors import BlockStoreError, NotAStore, UnknownFormat, of_store_file

log = logging.getLogger("blockstore.daemon")

NAME = "home.json"
VERSION = 1


def claim_disks(first: NodeDirectory, node_file: NodeFile, paths: Sequence[Path]) -> None:
    """Record that the store's other directories belong to `first`.

    Raises:
        NotAStore: `first` may be a copy, and would use a disk of its original that `paths` does not name.
    """
    disks = _resolve_external_disks(node_file)
    if not disks or (home := _read_home(first)) == first.path.resolve():
        return
    unnamed = disks - {(path / DISK_SUBDIRECTORY).resolve() for path in paths}
    if unnamed and home is None and (first.path / NAME).exists():
        error = NotAStore(str(first.path), f"its {NAME} is damaged, so it may be an incomplete copy")
        error.next_step = "Pass all of the store's directories to `blockstore.open` once."
        raise error
    if unnamed and home is not None and NodeDirectory(home).exists() and not home.samefile(first.path):
        shared = unnamed & _resolve_external_disks(NodeDirectory(home).read())
        if shared:
            error = NotAStore(
                str(first.path), f"it is a copy of {home}, which also uses {min(shared).parent}"
            )
            error.next_step = (
                "Copy all of the store's directories, and pass all the copies to `blockstore.open` once. If "
                f"this directory replaces {home}, move that one away."
            )
            raise error
    try:
        write_json(first.path / NAME, {"version": VERSION, "path": str(first.path.resolve())})
    except (OSError, BlockStoreError) as failure:  # A full disk must not prevent the open.
        log.warning("home_not_recorded why=%s", failure)


def is_at_home(first: NodeDirectory) -> bool:
    """Return True if the first directory is known to be where it was last opened."""
    return _read_home(first) == first.path.resolve()


def _resolve_external_disks(node_file: NodeFile) -> set[Path]:
    paths = (Path(location.directory) for location in node_file.disks)
    return {path.resolve() for path in paths if path.is_absolute()}


def _read_home(first: NodeDirectory) -> Path | None:
    """Return the recorded path, or None if there is no valid record."""
    try:
        fields = json.loads((first.path / NAME).read_bytes())
        if fields["version"] != VERSION:
            raise UnknownFormat(str(first.path / NAME), fields["version"], VERSION)
        return Path(fields["path"])
    except FileNotFoundError, ValueError, KeyError, TypeError:
        return None
    except OSError as error:
        raise of_store_file(error, str(first.path / NAME)) from error
