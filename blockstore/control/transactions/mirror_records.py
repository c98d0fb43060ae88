"""Control plane transactions for peers and mirrors. This module performs no I/O.

A mirror record is keyed by its volume's ID and outlives neither the volume nor the peer. A change compares
the volume's name record, and the deletion of a volume removes the key unconditionally (`deleted_parents.py`).
Adding a mirror rewrites its peer's record, so that a concurrent removal of the peer conflicts.
"""

from __future__ import annotations

import math
import re

from msgspec.structs import replace

from blockstore.codec.files.control_record import DELETED, MirrorRecord, PeerRecord, Transaction, VolumeRecord
from blockstore.codec.messages import (
    ChangeMirror,
    ChangePeer,
    Mirrors,
    MirrorView,
    PeerAccess,
    PeerView,
    RecordMirrorReport,
)
from blockstore.control.health.checks.mirrors import find_lag
from blockstore.control.state.transaction_builder import TransactionBuilder
from blockstore.control.state.views import Views, mirror_key, name_key, node_key, peer_key
from blockstore.control.transactions.expiry_records import TIME_MAX
from blockstore.control.transactions.pairings import forget_peer, keep_unpaired
from blockstore.errors import AlreadyExists, InvalidRequest, NotFound
from blockstore.ids import VolumeId

PEERS_MAX = 16
MIRRORS_MAX = 256
"""With the limits on a report, this keeps the list of all mirrors within one message."""
ERROR_CHARS_MAX = 400
ADDRESS_CHARS_MAX = 1_000
CREDENTIAL_BYTES_MAX = 16_384
NAME_CHARS_MAX = 255
INTERVAL_SECONDS_MIN = 1.0
INTERVAL_SECONDS_MAX = 7 * 86_400.0
DIVERGED_MAX = 4
"""The number of diverged snapshots that a report names."""

_PEER_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,47}")
_ROLE = re.compile(r"[a-z-]{0,16}")


def list_mirrors(views: Views, volume: VolumeId, now: float) -> Mirrors:
    """Return all peers and mirrors, or only the mirror of `volume` if that is not 0."""
    mirrors = tuple(
        MirrorView(
            local.name, record.volume, local.kind, record.peer, record.remote, record.interval_seconds,
            record.since, record.report, find_lag(record, now), record.delete_snapshots_after,
        )
        for record in ((views.mirror(volume),) if volume else views.mirrors())
        if record is not None and (local := views.volume(record.volume)) is not None
    )  # fmt: skip
    return Mirrors(() if volume else tuple(map(_describe_peer, views.peers())), mirrors)


def find_access(views: Views, name: str) -> PeerAccess:
    """Return a peer with its credential, or raise NotFound."""
    record = _find_peer(views, name)
    return PeerAccess(_describe_peer(record), record.credential)


def change_peer(views: Views, message: ChangePeer) -> Transaction | None:
    """Build a transaction that adds, replaces or removes a peer. Return None if nothing changes."""
    draft, key = TransactionBuilder(views), peer_key(message.name)
    if not message.address:
        _find_peer(views, message.name)
        users = (views.volume(record.volume) for record in views.mirrors() if record.peer == message.name)
        if names := sorted(volume.name for volume in users if volume is not None):
            raise InvalidRequest(
                f"Cannot remove peer {message.name!r}, because volume {names[0]!r} is mirrored with it. "
                "Remove its mirrors first with `blockstore mirror remove`."
            )
        draft.rely_on(key)
        draft.delete(key)
        forget_peer(draft, views, message.name)
        return draft.finish(message.request)
    _check_peer(message)
    existing = views.peer(message.name)
    if existing is None and len(views.peers()) >= PEERS_MAX:
        raise InvalidRequest(f"Cannot add more than {PEERS_MAX} peers.")
    if message.node:
        if views.node(message.node) is None:
            raise NotFound(f"node {message.node}", "node", str(message.node))
        draft.rely_on(node_key(message.node))
    record = PeerRecord(
        message.name, message.address, message.credential, message.bytes_per_second, message.node
    )
    if record == existing:
        return None
    draft.put(key, record)
    return draft.finish(message.request)


def change_mirror(views: Views, message: ChangeMirror, now: float) -> Transaction | None:
    """Build a transaction that adds or removes a mirror, or changes its interval. None means no change."""
    volume, existing = _find_volume(views, message.volume), views.mirror(message.volume)
    draft, key = TransactionBuilder(views), mirror_key(message.volume)
    if not message.peer:
        if existing is None:
            return None
        draft.rely_on(key)
        draft.delete(key)
        keep_unpaired(draft, views, message.volume)
        return draft.finish(message.request)
    peer = _find_peer(views, message.peer)
    check_options(message.interval_seconds, message.delete_snapshots_after)
    if not 0 < len(message.remote) <= NAME_CHARS_MAX:
        raise InvalidRequest(f"The volume's name at the peer must have 1 to {NAME_CHARS_MAX} characters.")
    if existing is None:
        if len(views.mirrors()) >= MIRRORS_MAX:
            raise InvalidRequest(f"Cannot mirror more than {MIRRORS_MAX} volumes.")
        record = MirrorRecord(message.volume, peer.name, message.remote, message.interval_seconds, now)
    elif (existing.peer, existing.remote) == (peer.name, message.remote):
        record = replace(existing, interval_seconds=message.interval_seconds)
    else:
        what = f"mirror of volume {volume.name!r} with {existing.remote!r} at peer {existing.peer!r}"
        raise AlreadyExists(what, "mirror", volume.name)
    if (delay := message.delete_snapshots_after) == math.inf:
        record = replace(record, delete_snapshots_after=None)
    elif delay is not None:
        record = replace(record, delete_snapshots_after=delay)
    if record == existing:
        return None
    draft.rely_on(name_key(volume.name))
    draft.put(peer_key(peer.name), peer)
    draft.put(key, record)
    return draft.finish(message.request)


def record_report(views: Views, message: RecordMirrorReport) -> Transaction | None:
    """Build a transaction that stores a report. Return None if the volume has no mirror record."""
    report = message.report
    amounts = report.pending_bytes, report.copied_bytes, report.bytes_per_second, report.n_snapshots
    if not (
        all(0 <= time < TIME_MAX for time in (report.time, report.equal_at))
        and all(0 <= amount < 2**63 for amount in amounts)
        and all(map(_ROLE.fullmatch, (report.role, report.peer_role)))
    ):
        raise InvalidRequest("The report of a mirror has an invalid role, time or count.")
    existing = views.mirror(message.volume)
    if existing is None:
        return None
    diverged = tuple(name[:64] for name in report.diverged[:DIVERGED_MAX])
    report = replace(report, error=report.error[:ERROR_CHARS_MAX], diverged=diverged)
    report = replace(report, reused_name=report.reused_name[:128])
    draft = TransactionBuilder(views)
    draft.put(mirror_key(message.volume), replace(existing, report=report))
    return draft.finish(message.request)


def check_options(interval_seconds: float, delete_snapshots_after: float | None) -> None:
    """Raise InvalidRequest unless a mirror can have these options."""
    if not INTERVAL_SECONDS_MIN <= interval_seconds <= INTERVAL_SECONDS_MAX:
        raise InvalidRequest("The interval of a mirror must be between 1 second and 7 days.")
    if delete_snapshots_after is not None and not delete_snapshots_after >= 0:
        raise InvalidRequest("The delay for deleting snapshots must be 0 seconds or more.")


def _check_peer(message: ChangePeer) -> None:
    if not _PEER_NAME.fullmatch(message.name):
        raise InvalidRequest(
            f"Invalid peer name {message.name[:64]!r}. Use 1 to 48 letters, digits, '.', '_' or '-', "
            "starting with a letter or digit."
        )
    if not message.address.startswith("tcp://") or len(message.address) > ADDRESS_CHARS_MAX:
        raise InvalidRequest(
            f"A peer's address must start with tcp:// and have at most {ADDRESS_CHARS_MAX:,} characters."
        )
    if len(message.credential) > CREDENTIAL_BYTES_MAX:
        raise InvalidRequest(f"A peer's credential can have at most {CREDENTIAL_BYTES_MAX:,} bytes.")
    if message.bytes_per_second < 0:
        raise InvalidRequest("A peer's rate limit cannot be negative.")


def _describe_peer(record: PeerRecord) -> PeerView:
    has_credential = bool(record.credential)
    return PeerView(record.name, record.address, record.bytes_per_second, record.node, has_credential)


def _find_peer(views: Views, name: str) -> PeerRecord:
    record = views.peer(name)
    if record is None:
        raise NotFound(f"peer {name[:64]!r}", "peer", name[:64])
    return record


def _find_volume(views: Views, volume: VolumeId) -> VolumeRecord:
    record = views.volume(volume)
    if record is None or record.kind == DELETED:
        raise NotFound(f"volume with ID {volume}", "volume", str(volume))
    return record
