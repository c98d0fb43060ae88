"""On whose behalf the current task sends requests: a gateway's S3 access key, and an undoable command."""

from __future__ import annotations

from contextlib import AbstractContextManager
from contextvars import ContextVar
lazy from collections.abc import Mapping

lazy from blockstore.codec.messages import CommandTag
lazy from blockstore.ids import VolumeId

ACTING_KEY: ContextVar[str] = ContextVar("acting_key", default="")
COMMAND_TAGS: ContextVar[Mapping[VolumeId, CommandTag] | None] = ContextVar("command_tags", default=None)
"""The tag for each volume that has admitted the command (`undo/command.py`)."""


def acting_for(access_key: str) -> AbstractContextManager[None]:
    """Report `access_key` with the requests that this task and its children send inside the block."""
    return _ActingKeyScope(access_key)


class _ActingKeyScope:
    """Every S3 request enters this scope, and a class costs less than `contextmanager`."""

    def __init__(self, access_key: str) -> None:
        self._access_key = access_key

    def __enter__(self) -> None:
        self._token = ACTING_KEY.set(self._access_key)

    def __exit__(self, *exception: object) -> None:
        ACTING_KEY.reset(self._token)
