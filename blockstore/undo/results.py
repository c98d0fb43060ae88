"""The public descriptions of undoable commands and of an undo."""

from __future__ import annotations

from typing import Literal, NamedTuple

from blockstore.codec import undo
from blockstore.codec.messages import Entry
from blockstore.public import public


@public("blockstore")
class UndoableCommand(NamedTuple):
    """A command or an action in the web UI that has deleted or replaced something.

    Attributes:
        id: The ID that selects it for `undo` and `discard_undo`.
        text: What was run. It is empty unless the state is `"kept"`.
        user: The name of its credential or access key, or `""` in a store without TLS.
        time: The Unix time of its last change.
        expires: The Unix time until which it can be undone.
        deleted: The number of objects, files and directories that it has deleted.
        replaced: The number that it has replaced.
        bytes: Their size.
        state: `"kept"` if it can be undone, `"discarded"`, or `"yielded"` if its data has had to give way.
        is_undo: True for an undo that has replaced something. Only its ID selects it.
    """

    id: str
    text: str
    user: str
    time: float
    expires: float
    deleted: int
    replaced: int
    bytes: int
    state: Literal["kept", "discarded", "yielded"]
    is_undo: bool


@public("blockstore")
class UndoResult(NamedTuple):
    """The outcome of an undo.

    Attributes:
        commands: The commands that were undone, at least in part, newest first.
        restored: The number of objects, files and directories that are back.
        conflicts: A name and a reason for each one that is not. It stays until its command expires.
    """

    commands: tuple[UndoableCommand, ...]
    restored: int
    conflicts: tuple[tuple[str, str], ...]


def describe_command(entry: Entry) -> UndoableCommand:
    """Convert the entry of a header."""
    header = undo.decode_command_header(entry.meta)
    state: Literal["kept", "discarded", "yielded"] = (
        "kept" if header.state == undo.OPEN else "discarded" if header.state == undo.DISCARDED else "yielded"
    )
    return UndoableCommand(
        entry.key[-undo.TOKEN_BYTES :].hex(), header.text, header.user, header.time,
        header.time + undo.UNDO_SECONDS, header.n_deleted, header.n_replaced, header.n_bytes, state,
        header.is_undo,
    )  # fmt: skip
