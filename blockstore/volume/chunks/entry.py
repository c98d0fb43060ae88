"""The chunk table's entry for one chunk."""

from __future__ import annotations

import msgspec

from blockstore.codec.files.run_file import StoredChunk
from blockstore.codec.messages import Placement
from blockstore.ids import ChunkId, SessionId
from blockstore.placement.policy import Policy

OPEN = -1
DATA = "data"
PACKED = "packed"
JOURNAL = "journal"
RUN = "run"

Layout = tuple[int, int, bool]
"""A chunk's k and m, and whether it is stored under the journal's policy."""
GroupKey = tuple[Placement, int, bool]
"""A placement, a bit mask of faulty shards, and whether the chunks are stored under the journal's policy."""


class ChunkEntry(msgspec.Struct, gc=False):
    """The state of a chunk. Only `ChunkTable` may modify it, because the table's indexes depend on it."""

    placement: Placement
    capacity: int
    purpose: str  # "journal", "data", "packed" or "run"
    session: SessionId  # The client session that was granted the chunk, or the owner's session.
    length: int = OPEN  # Length of each fragment once the chunk is sealed.
    live_bytes: int = 0  # Every reference counts. Only this exact figure decides whether the chunk is dead.
    committed: int = 0  # End of the last reference in each fragment; the minimum sealed length.
    named: int = 0  # Bytes per fragment that puts have claimed, whether or not they succeeded.
    opened: int = 0  # Sequence of the record that opened the chunk, or that follows its last anchor.
    faulty: int = 0  # Bit mask of the shards that are missing, damaged or inconsistent. It is not stored.
    # Bounds for the live bytes that are further references to an extent. They differ once a reference to a
    # chunk with copies has been freed, because only a census of the index shows whether it was the last.
    repeated_min: int = 0
    repeated_max: int = 0

    @property
    def distinct_bytes(self) -> int:
        """An upper bound for the live bytes if each extent counts once. Emptying the chunk writes these."""
        return self.live_bytes - self.repeated_min if self.live_bytes > 0 else 0

    @property
    def doubtful_bytes(self) -> int:
        """The part of `distinct_bytes` that may be garbage."""
        return self.repeated_max - self.repeated_min

    def bound_repeats(self, least: int, most: int) -> None:
        """Set the bounds, limited to what the live bytes allow."""
        limit = max(0, self.live_bytes - 1)
        self.repeated_min = max(0, min(least, limit))
        self.repeated_max = max(self.repeated_min, min(most, limit))

    @property
    def stored_bytes(self) -> int:
        """The size of the chunk without parity or replicas, or 0 while it is open."""
        return self.length * self.placement.k if self.length > 0 else 0

    @property
    def unused_bytes(self) -> int:
        """The stored bytes that are not live."""
        return max(0, self.stored_bytes - self.distinct_bytes)

    @property
    def data_bytes(self) -> int:
        """The bytes of user data that were written to the chunk, whether or not they are live."""
        return 0 if self.purpose == RUN else max(self.length, self.committed) * self.placement.k

    @property
    def small_value_bytes(self) -> int:
        """The live bytes that the owner can serve from a local replica."""
        is_served = self.placement.k == 1 and self.purpose in (JOURNAL, PACKED)
        return self.distinct_bytes if is_served else 0

    @property
    def is_metadata(self) -> bool:
        """Whether the chunk belongs to the journal or the index, which follow the journal's policy."""
        return self.purpose in (JOURNAL, RUN)

    @property
    def group_key(self) -> GroupKey:
        return self.placement, self.faulty, self.purpose in (JOURNAL, RUN)

    @property
    def layout(self) -> Layout:
        return self.placement.k, self.placement.m, self.purpose in (JOURNAL, RUN)

    def matches_policy(self, policy: Policy) -> bool:
        """Return True if the chunk's layout matches the policy."""
        return self.layout in layouts_of(policy)

    @property
    def is_fully_claimed(self) -> bool:
        """Whether a put has claimed every byte, so that no new reference can arrive."""
        return self.named >= self.length

    def to_stored(self, chunk: ChunkId) -> StoredChunk:
        """Return the entry in checkpoint format."""
        return StoredChunk(
            chunk, self.placement, self.capacity, self.purpose, self.session,
            self.length, self.live_bytes, self.committed, self.named, self.opened,
            self.repeated_min, self.repeated_max,
        )  # fmt: skip


def layouts_of(policy: Policy) -> tuple[Layout, Layout]:
    """Return the layouts of the chunks that are opened under the policy."""
    journal = policy.journal_policy()
    return (policy.k, policy.m, False), (journal.k, journal.m, True)
