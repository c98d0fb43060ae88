"""Changing many objects, each on its own conditions, in few requests."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

from blockstore.client.session import VolumeSession
from blockstore.client.timeouts import TimeLimit
from blockstore.codec.messages import ChangeKeys, KeyMutation
from blockstore.errors import PreconditionFailed


class ConditionalChange(NamedTuple):
    mutation: KeyMutation
    conditions: tuple[tuple[bytes, int], ...] = ()  # Further keys, and the sequences that they must have.


async def apply_each(
    session: VolumeSession, changes: Sequence[ConditionalChange], timeout: TimeLimit
) -> list[int]:
    """Return the sequence of each change, or 0 if a condition has failed, which bisection finds.

    The changes must fit in one request.
    """
    conditions = tuple(condition for change in changes for condition in change.conditions)
    with suppress(PreconditionFailed):
        request = ChangeKeys(tuple(change.mutation for change in changes), conditions)
        return [(await session.request(request, timeout)).sequence] * len(changes)
    if len(changes) == 1:
        return [0]
    middle = len(changes) // 2
    first = await apply_each(session, changes[:middle], timeout)
    return first + await apply_each(session, changes[middle:], timeout)
