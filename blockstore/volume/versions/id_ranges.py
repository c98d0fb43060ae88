"""Where the version IDs of a bucket begin (docs/design/versioning.md). The module performs no I/O.

An ID is a sequence. A bucket that is recreated, cloned or rebuilt would count through the sequences of its
predecessor again, so it first skips ahead by a random distance.
"""

from __future__ import annotations

from random import Random

from blockstore.codec.messages import SEQUENCE_SKIP_MAX
from blockstore.codec.versions import VersioningSetting
from blockstore.codec.wire.role_messages import FORCE_GAP

SKIP_MIN = FORCE_GAP // 8
HEADROOM_PARTS = 32
"""A skip takes at most one of this many parts of the remaining sequences, so that many more can follow."""


def has_skipped(setting: VersioningSetting | None, sequence: int) -> bool:
    """Return True if the bucket has skipped since it was cloned or versioning was enabled."""
    return setting is not None and sequence >= setting.origin + SKIP_MIN // 2


def choose_skip_target(sequence: int, rng: Random, *, is_mirrored: bool = False) -> int:
    """Return the sequence to skip to. A primary stays below those that a forced promotion would use."""
    window = 0 if is_mirrored else (SEQUENCE_SKIP_MAX - sequence) // HEADROOM_PARTS
    return min(SEQUENCE_SKIP_MAX, sequence + SKIP_MIN + rng.randrange(max(SKIP_MIN, window)))
