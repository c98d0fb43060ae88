"""Decides what a credential with the role `join` is still good for: one node, within one hour.

Pure. The record names the one certificate that the node may have. The transaction that makes the node also
marks the credential as used, so of two machines one wins. A machine is known by its bus key, which it draws
itself and keeps through an interruption. It may ask again until its node has run, after the hour too: it
holds that node's key already. Reasons are in decision 0027.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from blockstore.codec.files.control_record import CredentialRecord, Transaction
from blockstore.control.state.draft import Draft
from blockstore.control.state.views import Views, credential_key
from blockstore.errors import InvalidRequest, PermissionDenied
from blockstore.runtime.interfaces import Peer

JOIN: Final = "join"
JOIN_SECONDS: Final = 3_600.0
LEVEL_WITH_JOIN: Final = 4


def is_over(record: CredentialRecord, now: float) -> bool:
    """Whether its hour ended before it was used. `now` is the wall clock. A credential that was made more
    than an hour in the future counts as over: a clock that ran ahead must not make it good for years."""
    is_in_time = record.ends - 2 * JOIN_SECONDS <= now < record.ends
    return record.role == JOIN and not record.node and not is_in_time


def check_open(views: Views, peer: Peer, now: float) -> CredentialRecord:
    """Returns the record of a peer with the role `join`. PermissionDenied when it is good for nothing now."""
    record = views.credential_by_fingerprint(peer.fingerprint)
    if record is None or record.revoked:
        raise PermissionDenied(f"The credential {peer.name!r} has been revoked.")
    if is_over(record, now):
        raise _refusal(f"The credential {record.name!r} was good for one hour, which is over.")
    if record.node and ((node := views.node(record.node)) is None or node.incarnation):
        raise _used(record)
    return record


def check_machine(views: Views, peer: Peer, fingerprint: str, bus_key: bytes, now: float) -> CredentialRecord:
    """As `check_open`, for a request to join with this node certificate and public bus key."""
    record = check_open(views, peer, now)
    if fingerprint != record.node_fingerprint:
        raise _refusal(f"The credential {record.name!r} was made for another node's certificate.")
    node = views.node_by_fingerprint(fingerprint)
    if node is not None and node.curve_public != bus_key:
        raise _used(replace(record, node=node.node))
    return record


def using_up(views: Views, record: CredentialRecord, joining: Transaction) -> Transaction:
    """Returns `joining`, which makes the next node, with the mark that the credential made it."""
    check_level(views)
    draft = Draft(views)
    draft.put(credential_key(record.name), replace(record, node=views.next_id("node")))
    mark = draft.finish(joining.request)
    return replace(joining, compares=joining.compares + mark.compares, puts=joining.puts + mark.puts)


def check_level(views: Views) -> None:
    if old := ", ".join(str(node.node) for node in views.nodes() if node.level < LEVEL_WITH_JOIN):
        raise InvalidRequest(
            f"An older release runs on node {old}, and does not know the role join; upgrade all nodes first, "
            "or join with an administrator's key."
        )


def _used(record: CredentialRecord) -> PermissionDenied:
    return _refusal(
        f"The credential {record.name!r} was good for one node, and node {record.node} has joined with it."
    )


def _refusal(what: str) -> PermissionDenied:
    return PermissionDenied(f"{what} Make another: `blockstore credential create NAME --role join`.")
