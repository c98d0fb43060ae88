"""Messages between the owners' nodes and a node with disks that are short of space.

They belong to feature level 7, and go only to nodes whose heartbeats list such disks. `messages.py` states
the rules for all messages and re-exports these.
"""

from __future__ import annotations

from blockstore.codec.wire.general_messages import Request, WireStruct
from blockstore.ids import ChunkId, DiskId, NodeId


class SpaceOffer(WireStruct, frozen=True):
    """What the owners on one node can do for a disk. It replaces their previous offer."""

    disk: DiskId
    can_reclaim: bool = False
    is_writing: bool = False  # Their clients need a share of the headroom.
    lease: int = 0  # The number of the pass that requests or holds the workspace, or 0.
    cost: float = 0.0  # The pass with the lowest cost gets the workspace.
    victims: tuple[ChunkId, ...] = ()
    progress: float = 0.0  # The fraction of the victims' live bytes that the pass has copied.


class SpaceState(WireStruct, frozen=True):
    """The space of a disk. The victims of a running pass count as free in proportion to its progress."""

    disk: DiskId
    allowance_bytes: int  # What the requesting node may admit until its next exchange.
    free_bytes: int  # What a pass can write without the reserve. It may be negative.
    reserve_bytes: int  # What it can write in addition, in small chunks.
    is_full: bool = False
    needs_reclaiming: bool = False
    expects_reclaiming: bool = False
    lease: int = 0  # The number of the requesting node's pass if it holds the workspace, or 0.


class SpaceStates(WireStruct, frozen=True, tag=273):
    states: tuple[SpaceState, ...]  # Disks that the node does not have are omitted.


class ExchangeSpace(Request[SpaceStates], frozen=True, tag=272):
    """An idempotent request that makes offers for disks and asks for their space."""

    node: NodeId
    offers: tuple[SpaceOffer, ...]
