"""Detection of a node that was restored from an older copy of its directory.

A node restored from a backup has forgotten votes that it cast and data that it acknowledged, and cannot
detect this by itself. Each part of a node therefore stores a generation number
(`codec/files/generation_file.py`), and the control plane records the node's. A generation is durable in all
parts before it is announced, so an up-to-date part is never behind what a peer remembers
(docs/design/recovery.md).

`detect_restore` decides before the node sends any Raft message or responds to a volume takeover:

- A peer that remembers a higher generation has seen a later start or a later hourly increment.
- The leader also knows how much of the log this node acknowledged. Its lease proves that no newer leader
  exists, so none of those entries can have been truncated.
- A peer that hears this node at another address hears the original. If the node has merely moved, the old
  address falls silent within one lease.
- A leader knows everything that was committed, so its response is sufficient. Without a leader, as after a
  cluster-wide power failure, the responding peers and this node must form a majority, and the remaining peers
  get a short time to respond.

If all peers that remember are offline, a restore goes undetected and the node starts normally. This module
performs no I/O.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

import msgspec

from blockstore.codec.messages import PeerHistory
from blockstore.config import ELECTION_SECONDS_MIN, NODE_LEASE_SECONDS
from blockstore.consensus.membership import is_quorum
from blockstore.errors import InvalidRequest, RunsElsewhere
from blockstore.ids import DiskId, NodeId
from blockstore.runtime.interfaces import host_port

PEER_WAIT_SECONDS = ELECTION_SECONDS_MIN
"""Time for running peers to respond when there is no leader. No election completes sooner after a start."""

SILENT_SECONDS = 2 * NODE_LEASE_SECONDS
"""Time after which a daemon that stopped before its directory was moved no longer counts as live."""


class StartupState(msgspec.Struct, frozen=True):
    """The state of this node when it started."""

    node: NodeId
    generation: int
    address: tuple[str, int]  # the advertised address
    has_moved: bool  # an administrator assigned this new address
    term: int
    index: int  # of the last control plane log entry on disk


class RestoredCopy(msgspec.Struct, frozen=True):
    """The finding that this node was restored from an older copy."""

    reason: str
    is_all_stale: bool = True  # all parts are stale; otherwise only those with an outdated generation
    original: tuple[str, int] | None = None  # address of the original daemon, which must stop


def only_voter_error(node: NodeId) -> InvalidRequest:
    """Return the error for marking the directory of the only control plane member as restored."""
    error = InvalidRequest(
        f"Node {node} is the only node that stores the control plane state, so it cannot fetch a newer "
        "state from another node."
    )
    error.next_step = "Start the node normally with `blockstore node start DIRECTORY`."
    return error


def find_disks_added_since(
    own: StartupState, disks: Collection[DiskId], responses: Collection[PeerHistory]
) -> list[DiskId]:
    """Return the disks that were added to the node after the copy, which has only `disks`, was taken.

    Peers assume that these disks are present for as long as the node is live.
    """
    return sorted(
        {disk for response in responses if response.age >= own.generation for disk in response.disks}
        - set(disks)
    )


def detect_restore(
    own: StartupState,
    responses: Mapping[NodeId, PeerHistory],
    voters: Collection[NodeId],
    n_silent: int,
    seconds: float,
) -> RestoredCopy | bool:
    """Decide whether this node was restored from an older copy.

    `responses` holds the responses so far, `n_silent` counts the peers that have not responded, and `seconds`
    is the time since the first query.

    Returns:
        A `RestoredCopy` if the node was restored, True if it is up to date, or False if that is not known
        yet.

    Raises:
        RunsElsewhere: Another daemon runs as this node, and this one was not told to replace it.
    """
    leading = {
        peer: response
        for peer, response in responses.items()
        if response.is_leader and response.term >= own.term
    }
    elsewhere = {
        response.endpoint
        for response in responses.values()
        if response.is_live and response.endpoint != own.address
    }
    if elsewhere:
        if seconds < SILENT_SECONDS:
            return False
        original = min(elsewhere)
        if not own.has_moved:
            raise RunsElsewhere(own.node, host_port(*original))
        return RestoredCopy(f"the same node also ran at {host_port(*original)}", original=original)
    for peer, response in responses.items():
        if response.age > own.generation:
            why = (
                f"node {peer} last saw it with generation number {response.age}, but the number in its "
                f"directory is {own.generation or 'none'}"
            )
            # without a generation, no part can prove that it is current
            return RestoredCopy(why, is_all_stale=not own.generation)
    for peer, response in leading.items():
        if response.acknowledged > own.index:
            return RestoredCopy(
                f"it acknowledged {response.acknowledged} control plane log entries to node {peer}, but now "
                f"has only {own.index}"
            )
    if leading:
        return True
    reliable = {peer for peer, response in responses.items() if not response.is_doubtful}
    return is_quorum(reliable | {own.node}, frozenset(voters)) and (
        not n_silent or seconds >= PEER_WAIT_SECONDS
    )
