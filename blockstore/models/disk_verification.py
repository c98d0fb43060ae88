"""The last step of an erasure: deciding from rounds of inspections whether the disks hold anything to erase.

This module is pure. A volume's owner uses it, and so does the client for deleted volumes, which have none.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Final

from blockstore.codec.messages import Remainder
from blockstore.ids import DiskId, NodeId

CLEAN_ROUNDS: Final = 2
"""Disks are inspected in turn, so a rebuild could move a fragment past a single round."""
OFFLINE_SECONDS: Final = 10.0
"""How long a disk may be unreachable, so that the restart of a node does not fail an erasure."""
DELETION_SECONDS: Final = 75.0
"""How long fragments may remain without any being deleted. A node retries a failed deletion every minute."""
INSPECTION_SECONDS: Final = 120.0
"""The deadline of one inspection. The first one after a node's start syncs each of the disk's fragments."""
NAMED_FILES_MAX: Final = 20


class DiskVerification:
    def __init__(self, now: float) -> None:
        self._advanced_at = now
        self._fewest = math.inf
        self._n_clean_rounds = self._n_fragments = 0
        self._temporary: list[Remainder] = []
        self._lasting: list[Remainder] = []

    def add(self, disk: DiskId, node: NodeId, n_fragments: int, unreadable: Iterable[str]) -> None:
        """Record a disk's number of fragments that must be deleted, and its files of unknown content."""
        self._n_fragments += n_fragments
        if n_fragments:
            text = (
                f"Disk {disk} of node {node} has not deleted {n_fragments:,} of the volume's old fragments. "
                "See `blockstore cluster status`."
            )
            self._temporary.append(Remainder("disk", str(disk), text))
        for name in sorted(unreadable)[:NAMED_FILES_MAX]:
            text = (
                f"The file {name} on disk {disk} of node {node} is unreadable, so it may hold any data. "
                "Delete it once `blockstore cluster status` reports that it was set aside."
            )
            self._lasting.append(Remainder("unreadable-file", f"{disk}:{name}", text))

    def add_failure(self, disk: DiskId, node: NodeId, reason: str = "It is offline.") -> None:
        """Record a disk that could not be inspected."""
        text = (
            f"Disk {disk} of node {node} cannot be checked. {reason} Bring it back, or remove it from the "
            "store and destroy its contents."
        )
        self._temporary.append(Remainder("disk", str(disk), text))

    def finish_round(self, now: float) -> tuple[Remainder, ...] | None:
        """Return the obstacles, of which there are none after a success, or None to ask for another round."""
        temporary, lasting, n_fragments = self._temporary, self._lasting, self._n_fragments
        self._temporary, self._lasting, self._n_fragments = [], [], 0
        if n_fragments < self._fewest:
            self._fewest, self._advanced_at = n_fragments, now
        self._n_clean_rounds = 0 if temporary else self._n_clean_rounds + 1
        if temporary:
            is_over = now - self._advanced_at > (DELETION_SECONDS if n_fragments else OFFLINE_SECONDS)
        else:
            is_over = self._n_clean_rounds >= CLEAN_ROUNDS
        return (*temporary, *lasting) if is_over else None
