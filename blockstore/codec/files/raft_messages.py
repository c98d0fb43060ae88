"""Raft messages and log entries.

Each message is a MessagePack array `[tag, term, …]` of at most 64 KiB, sent over the bus in a `RaftEnvelope`.
It may be lost, duplicated, delayed or reordered. Tags are never reused, and new fields are only added at the
end, with a default. Field names follow figure 3.1 of Ongaro's dissertation where possible.
"""

from __future__ import annotations

from typing import Literal

import msgspec

from blockstore.codec.decode_errors import MALFORMED
from blockstore.errors import ProtocolViolation
from blockstore.ids import NodeId

NO_NODE = NodeId(0)
"""A reserved node ID that means no known leader, or no vote."""

NOOP: Literal[0] = 0
"""Written by a new leader, so that it has an entry of its own term to commit (dissertation, section 6.4)."""
COMMAND: Literal[1] = 1
"""A command for the state machine."""
MEMBERS: Literal[2] = 2
"""A membership change. The payload comes from `encode_members`."""

ENTRY_OVERHEAD_BYTES = 32
"""An upper bound on an entry's encoded size without its payload: four small integers and a length."""


class _Value(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=False, gc=False):
    """Base class that sets the encoding options."""


class LogEntry(_Value, frozen=True):
    """A log entry. `(index, term)` uniquely identifies its content (the Log Matching Property)."""

    index: int
    term: int
    kind: Literal[0, 1, 2]
    payload: bytes = b""


class Members(_Value, frozen=True):
    """The voters and the non-voting learners. The two are sorted and disjoint."""

    voters: tuple[NodeId, ...]
    learners: tuple[NodeId, ...] = ()


class PreVote(_Value, frozen=True, tag=1):
    """A poll for votes in `term` that changes no state at the receiver (dissertation, section 9.6)."""

    term: int
    last_index: int
    last_term: int


class PreVoteResponse(_Value, frozen=True, tag=2):
    """The response to `PreVote`. `term` is the requested term if granted, and otherwise the responder's.

    `recovered` means that no leader has confirmed the responder's log since it was read from disk. Releases
    before 0.4.0 neither send nor read the field.
    """

    term: int
    granted: bool
    recovered: bool = False


class RequestVote(_Value, frozen=True, tag=3):
    """A RequestVote message.

    `handover` means that the previous leader resigned, so voters need not wait for its lease to expire.
    """

    term: int
    last_index: int
    last_term: int
    handover: bool = False


class VoteResponse(_Value, frozen=True, tag=4):
    term: int
    granted: bool


class AppendEntries(_Value, frozen=True, tag=5):
    """An AppendEntries message. Without entries, it is a heartbeat or announces `commit`.

    `round` numbers the leader's heartbeat rounds, and a response confirms its leadership for that round. With
    round 0 and no entries, no response is expected. `healing` echoes the member's doubt value, and
    `heal_index` is the entry that clears it.
    """

    term: int
    round: int
    prev_index: int
    prev_term: int
    commit: int
    entries: tuple[LogEntry, ...] = ()
    healing: int = 0
    heal_index: int = 0


class AppendResponse(_Value, frozen=True, tag=6):
    """An acknowledgment that the member's log durably matches the leader's up to `match`.

    A nonzero `doubt` means that the member lost state and must not count toward a quorum.
    """

    term: int
    round: int
    match: int
    doubt: int = 0


class AppendRefused(_Value, frozen=True, tag=7):
    """A rejection because the logs differ at `prev_index` or the leader's term is stale.

    The last common entry has an index of at most `hint_index` and a term of at most `hint_term`.
    """

    term: int
    round: int
    prev_index: int
    hint_index: int
    hint_term: int
    doubt: int = 0


class SnapshotOffer(_Value, frozen=True, tag=8):
    """A notice that the needed entries were compacted, so the member must fetch a snapshot by RPC.

    The snapshot must cover at least `index`.
    """

    term: int
    round: int
    index: int


class ReadIndexRequest(_Value, frozen=True, tag=9):
    """A ReadIndex request for the lowest index at which a read that starts now is linearizable.

    `number` is a random ID that the sender chooses.
    """

    term: int
    number: int


class ReadIndexResponse(_Value, frozen=True, tag=10):
    term: int
    number: int
    index: int


class TimeoutNow(_Value, frozen=True, tag=11):
    """A TimeoutNow message: the leader of `term` has resigned and asks for an immediate election."""

    term: int


RaftMessage = (
    PreVote
    | PreVoteResponse
    | RequestVote
    | VoteResponse
    | AppendEntries
    | AppendResponse
    | AppendRefused
    | SnapshotOffer
    | ReadIndexRequest
    | ReadIndexResponse
    | TimeoutNow
)

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[RaftMessage] = msgspec.msgpack.Decoder(RaftMessage)
_members_decoder = msgspec.msgpack.Decoder(Members)


def encode_message(message: RaftMessage) -> bytes:
    return _encoder.encode(message)


def decode_message(body: bytes) -> RaftMessage:
    """Decode and validate a message. Raises ProtocolViolation if it is malformed."""
    try:
        message = _decoder.decode(body)
    except MALFORMED as error:
        raise ProtocolViolation(f"Invalid Raft message from another node: {error}.") from error
    if message.term < 0:
        raise ProtocolViolation("Invalid Raft message from another node: the term is negative.")
    if isinstance(message, AppendEntries):
        _check_entries(message)
    return message


def _check_entries(message: AppendEntries) -> None:
    """Raise `ProtocolViolation` unless the entries have consecutive indexes and valid terms."""
    index, term = message.prev_index, message.prev_term
    if index < 0 or term < 0 or message.commit < 0:
        raise ProtocolViolation(
            "Invalid Raft message from another node: an Append request has a negative index."
        )
    for entry in message.entries:
        if entry.index != index + 1 or not term <= entry.term <= message.term:
            current, previous = (entry.index, entry.term), (index, term)
            raise ProtocolViolation(
                f"Invalid Raft message from another node: an Append request of term {message.term} has "
                f"entry {current} after {previous}."
            )
        index, term = entry.index, entry.term
        if entry.kind == MEMBERS:
            decode_members(entry.payload)


def encode_members(members: Members) -> bytes:
    return _encoder.encode(members)


def decode_members(payload: bytes) -> Members:
    """Decode a membership. Raises ProtocolViolation if it is invalid."""
    try:
        members = _members_decoder.decode(payload)
    except MALFORMED as error:
        raise ProtocolViolation(f"Invalid Raft membership entry: {error}.") from error
    node_ids = members.voters + members.learners
    if not members.voters or len(set(node_ids)) != len(node_ids) or min(node_ids) <= NO_NODE:
        raise ProtocolViolation(f"Invalid Raft membership: {members}.")
    return members
