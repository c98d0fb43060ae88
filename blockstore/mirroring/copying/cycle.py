"""The precondition, the result and the progress reports of one cycle of the copier."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from blockstore.codec.wire.role_messages import MIRROR, RoleState
from blockstore.errors import PreconditionFailed


@dataclass(frozen=True, slots=True)
class CycleResult:
    """What a successful cycle did. The mirror now shows every change that preceded the cycle.

    Attributes:
        published: The source's sequence that readers of the mirror see.
        snapshots: The names at the mirror of the snapshots that the cycle published, oldest first.
        n_keys: The number of keys that were written, deleted or reverted.
        fetched_bytes: The bytes of values that were read from the source.
        local_bytes: The bytes of values that a backup supplied instead.
        is_full: Whether complete listings were compared, because no snapshot was common to both sides.
        kept: The held snapshot in which the cycle kept a state that the source may lack, or "".
    """

    published: int
    snapshots: tuple[str, ...] = ()
    n_keys: int = 0
    fetched_bytes: int = 0
    local_bytes: int = 0
    is_full: bool = False
    kept: str = ""

    @property
    def is_idle(self) -> bool:
        """Whether the mirror was already up to date."""
        return not self.snapshots


@dataclass(frozen=True, slots=True)
class CycleProgress:
    """The state of a running cycle. The counts cover all of its transfers so far.

    Attributes:
        snapshot: The name of the snapshot that is being copied.
        n_keys: The number of keys that were written, deleted or reverted.
        copied_bytes: The bytes of values that were written to the mirror.
        pending_bytes: The bytes of values that are listed but not yet written. This is a lower bound while
            the listing continues.
    """

    snapshot: str
    n_keys: int
    copied_bytes: int
    pending_bytes: int


OnProgress = Callable[[CycleProgress], None]


def check_pair(source_name: str, source: RoleState, mirror_name: str, mirror: RoleState) -> None:
    """Raise `PreconditionFailed` unless the mirror follows the source, so that their sequences agree."""
    if mirror.role != MIRROR:
        reason = f"{mirror_name!r} is not a mirror"
    elif source.lineage != mirror.lineage:
        reason = "they are not copies of the same volume"
    elif source.role == MIRROR:
        reason = "the source is a mirror itself"
    elif source.generation != mirror.generation:
        reason = f"the source is in generation {source.generation} and the mirror in {mirror.generation}"
    else:
        return
    error = PreconditionFailed(f"Cannot copy {source_name!r} to {mirror_name!r}, because {reason}.")
    error.next_step = "Run `blockstore mirror status` at both sites."
    raise error
