"""The limits on a volume's snapshots, and the names for which mirroring has slots beyond them.

Replay evaluates these limits, so changing one needs a new journal record.
"""

from __future__ import annotations

import re
from typing import Final

SNAPSHOTS_MAX: Final = 3_000
"""All snapshots are listed in one response, which must fit a frame header."""

SNAPSHOTS_WARNING: Final = 2_000
"""The count from which the status warns. An hourly job reaches the limit 41 days later."""

ROLE_SNAPSHOTS_MAX: Final = SNAPSHOTS_MAX + 16
"""The limit for copied snapshots and, below feature level 6, for every step between roles."""

KEPT_SNAPSHOTS_MAX: Final = SNAPSHOTS_MAX + 240
OWN_SNAPSHOTS_MAX: Final = SNAPSHOTS_MAX + 256

_MIRRORING_NAME = re.compile(r"mirror-([0-9a-f]{12}|(last|forced)-[0-9a-f]+)(\+[0-9a-f]+)?")
_KEPT_NAME = re.compile(r"(diverged-[0-9]+|unverified-[0-9a-f]+)(\+[0-9a-f]+|-base)*")


def is_mirroring_snapshot(name: str) -> bool:
    """Return True if mirroring took the snapshot. A name such as `mirror-test` belongs to a user."""
    return _MIRRORING_NAME.fullmatch(name) is not None


def is_kept_snapshot(name: str) -> bool:
    """Return True for the name of a state that the other site may lack, or of that state's common base."""
    return _KEPT_NAME.fullmatch(name) is not None


def find_limit(name: str) -> int:
    """Return the count at which a mirrored volume refuses a new snapshot of this name, from level 6 on."""
    if is_mirroring_snapshot(name):
        return OWN_SNAPSHOTS_MAX
    return KEPT_SNAPSHOTS_MAX if is_kept_snapshot(name) else SNAPSHOTS_MAX
