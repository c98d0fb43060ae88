"""Making the changes of a command or a web page undoable.

    with CommandScope("rm photos:a.jpg") as scope:
        terms = await scope.admit(session, timeout)
        await bucket.delete("a.jpg")
        command = await scope.fetch_outcome(session, timeout)

The scope covers the requests of this thread or task and its children. Neither call writes anything, and a
command that destroys nothing leaves no trace.
"""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager
from typing import Final, NamedTuple, Self

from blockstore.client.acting_key import COMMAND_TAGS
from blockstore.client.owner_session import OwnerSession
from blockstore.client.timeouts import TimeLimit
from blockstore.codec.feature_level import LEVEL_WITH_UNDO
from blockstore.codec.messages import CommandTag, FetchUndo
from blockstore.codec.undo import TEXT_CHARS_MAX, TOKEN_BYTES
from blockstore.formatting import escape_name
from blockstore.ids import VolumeId
from blockstore.undo.results import UndoableCommand, describe_command

OLDER_NODES: Final = "undo needs release 0.7.0 or later on all nodes"


class UndoTerms(NamedTuple):
    """What a volume offers to a command that begins now."""

    refusal: str = ""  # Why the command is not undoable, as a clause.
    keeps_versions: bool = False


async def fetch_terms(session: OwnerSession, timeout: TimeLimit) -> UndoTerms:
    if not await session.cluster.supports_level(LEVEL_WITH_UNDO, timeout):
        return UndoTerms(OLDER_NODES)
    state = await session.request(FetchUndo(), timeout)
    return UndoTerms(state.refusal, state.keeps_versions)


class CommandScope:
    def __init__(self, text: str, *, is_undo: bool = False) -> None:
        text = escape_name(text)
        self._text = text if len(text) <= TEXT_CHARS_MAX else f"{text[: TEXT_CHARS_MAX - 1]}…"
        self._is_undo = is_undo
        self._tags: dict[VolumeId, CommandTag] = {}

    def __enter__(self) -> Self:
        self._token = COMMAND_TAGS.set(self._tags)
        return self

    def __exit__(self, *exception: object) -> None:
        COMMAND_TAGS.reset(self._token)

    async def admit(self, session: OwnerSession, timeout: TimeLimit) -> UndoTerms:
        """Make the changes of the session's volume undoable, unless its terms have a refusal."""
        terms = await fetch_terms(session, timeout)
        if not terms.refusal:
            self.include(session)
        return terms

    def include(self, session: OwnerSession, token: bytes = b"") -> None:
        """Tag the requests to a volume without asking it. All nodes must support undo.

        Scopes of one user that pass the same token form one command.
        """
        token = token or session.cluster.rng.randbytes(TOKEN_BYTES)
        self._tags.setdefault(session.volume, CommandTag(token, self._text, self._is_undo))

    async def fetch_outcome(self, session: OwnerSession, timeout: TimeLimit) -> UndoableCommand | None:
        """Return the command, or None if it was not admitted or has destroyed nothing in the volume."""
        if (tag := self._tags.get(session.volume)) is None:
            return None
        header = (await session.request(FetchUndo(tag.token), timeout)).header
        return None if header is None else describe_command(header)


@contextmanager
def outside_command() -> Generator[None]:
    """Keep a command's removal of its own temporary file from being undone."""
    token = COMMAND_TAGS.set(None)
    try:
        yield
    finally:
        COMMAND_TAGS.reset(token)
