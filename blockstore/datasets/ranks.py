"""The rank and world size of this process in a distributed training run."""

from __future__ import annotations

import os

from blockstore.errors import InvalidRequest

RankAndWorldSize = tuple[int, int]
"""The zero-based rank of the process and the total number of processes."""


def rank_from_arguments(rank: int | None, world_size: int | None) -> RankAndWorldSize | None:
    """Return the explicitly passed rank and world size, or None if neither was passed."""
    if rank is None and world_size is None:
        return None
    if rank is None or world_size is None:
        raise InvalidRequest("Pass both rank and world_size, or neither.")
    return rank, world_size


def rank_from_environment() -> RankAndWorldSize | None:
    """Return `$RANK` and `$WORLD_SIZE`, as set by launchers such as torchrun, or None if both are unset."""
    rank, world_size = os.environ.get("RANK"), os.environ.get("WORLD_SIZE")
    if rank is None and world_size is None:
        return None
    try:
        ranks = int(rank or ""), int(world_size or "")
    except ValueError:
        ranks = -1, 0
    if not 0 <= ranks[0] < ranks[1]:
        raise InvalidRequest(
            f"The environment variables RANK={rank or ''} and WORLD_SIZE={world_size or ''} are invalid. "
            "Set both to integers with 0 <= RANK < WORLD_SIZE, or unset both. To override them, pass rank= "
            "and world_size=."
        )
    return ranks
