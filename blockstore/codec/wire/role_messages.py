"""The role of a volume in mirroring and archiving (docs/design/mirroring.md).

The requests that read and change it are in `volume_messages.py`.
"""

from __future__ import annotations

from typing import Final

from blockstore.codec.wire.general_messages import WireStruct

NO_ROLE: Final = ""
PRIMARY: Final = "primary"
DEMOTED: Final = "demoted"
MIRROR: Final = "mirror"
FROZEN: Final = "frozen"

NOTHING_PUBLISHED: Final = 1
"""The published sequence of a mirror before its first copy is complete. No version has one this low."""

FORCE_GAP: Final = 1 << 32
"""The sequences that a forced promotion skips, because the other site may have used them."""

MIRRORED_SEQUENCE_MAX: Final = (1 << 42) - FORCE_GAP
"""Inode numbers are sequences times 2^20, and must stay below 2^62."""

MIGRATION_LINEAGE_MIN: Final = (1 << 62) + 1
"""Lineages from this one on belong to migrations, and lower ones to mirrors."""


class RoleState(WireStruct, frozen=True, tag=204):
    """A volume's role. The checkpoint manifest stores the same structure."""

    role: str = NO_ROLE
    lineage: int = 0  # Identifies the pair. It is the same at both sites, and 0 without mirroring.
    generation: int = 0  # Increases with every promotion.
    was_forced: bool = False  # This generation began with a forced promotion.
    published: int = 0  # The sequence that readers see, or 0 if the volume is writable.
    until: int = 0  # The target of the transfer in progress. Equals `published` if there is none.
    changed: int = 0  # No key that readers see has changed after this sequence. Set only in responses.
    promoted_at: int = 0  # The sequence after which this generation began, at either site.
    is_forcing: bool = False  # A forced promotion has begun and is not complete.
    n_keys: int = 0  # The number of keys at `published`.
    n_bytes: int = -1  # The usage at `published`, or -1 if it had not been counted.
    partner: str = ""  # The ID of the only volume that may follow this one, or "" if unknown.
    is_handed_over: bool = False  # The partner may have taken over from this demoted volume.

    @property
    def is_read_only(self) -> bool:
        """Whether the owner refuses ordinary writes."""
        return self.published > 0

    @property
    def is_migration(self) -> bool:
        """Whether the volume is the source or the target of a migration."""
        return self.lineage >= MIGRATION_LINEAGE_MIN

    @property
    def forced_until(self) -> int:
        """The target of a forced promotion.

        A demoted volume skips twice as far as a mirror, so that the sequences of the two sites stay distinct
        even if both are promoted by force. The gap starts no lower than the generation, which a mirror may
        follow before it has copied any of it. After a handover, the next generation lies between those of
        the peer's forced promotions as a mirror and as a demoted volume, and so does the gap.
        """
        if self.is_forcing:
            return self.until
        if self.is_handed_over:
            return self.until + FORCE_GAP * 3 // 2
        return max(self.until, self.promoted_at) + FORCE_GAP * (2 if self.role == DEMOTED else 1)
