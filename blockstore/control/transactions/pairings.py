"""What the removal of a mirror or a peer means for `mirror add --all`. This module performs no I/O."""

from __future__ import annotations

from blockstore.codec.files.control_record import PairingRecord
from blockstore.control.state.transaction_builder import TransactionBuilder
from blockstore.control.state.views import Views, pairing_key, site_key
from blockstore.ids import VolumeId

FORGOTTEN_MAX = 400
"""The deletions that fit into one transaction. A record that remains only prevents automatic pairing."""


def keep_unpaired(draft: TransactionBuilder, views: Views, volume: VolumeId) -> None:
    """Record that the volume's mirror, if it has one, must not be added again automatically."""
    mirror = views.mirror(volume)
    if mirror is not None:
        draft.put(pairing_key(mirror.peer, mirror.remote), PairingRecord(mirror.peer, mirror.remote))


def forget_peer(draft: TransactionBuilder, views: Views, peer: str) -> None:
    """Delete a peer's rule and pairings."""
    draft.delete(site_key(peer))
    for record in views.pairings(peer)[:FORGOTTEN_MAX]:
        draft.delete(pairing_key(peer, record.remote))
