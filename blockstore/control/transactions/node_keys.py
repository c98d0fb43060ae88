"""Control plane transactions that rotate a node's certificate and bus key.

1. An administrator registers the next key. Peers then admit both keys (invariant 12).
2. Every member confirms that it has saved the registration, so that it admits the node after any downtime.
3. The node starts with the next key. The transaction that announces this start retires the old key.

Only the node itself can withdraw a next key, by announcing a start with its current one. Nothing else may
remove or replace that key, because the node may be starting with it at that moment.

The announcement needs a quorum, so until then peers must also be able to connect to the node with either key.
`daemon/setup/key_rotation.py` drives these steps. This module performs no I/O.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from blockstore.codec.files.control_record import (
    AuditRecord,
    NodeKeyRecord,
    NodeRecord,
    Transaction,
    decode_record,
    encode_record,
)
from blockstore.codec.messages import Compare, RegisterNodeKey
from blockstore.control.state.audit_trail import with_events
from blockstore.control.state.transaction_builder import TransactionBuilder
from blockstore.control.state.views import Views, next_key_key, node_key
from blockstore.control.transactions.credentials import check_unregistered
from blockstore.errors import InvalidRequest, NotFound, PreconditionFailed
from blockstore.ids import NodeId

BUS_KEY_CHARS: Final = 40


def register_next_key(views: Views, message: RegisterNodeKey, fingerprint: str) -> Transaction | None:
    """Build a transaction that registers a node's next key. Return None if it is already registered."""
    if views.cluster().security != "tls":
        raise InvalidRequest("This cluster does not use TLS, so its nodes have no keys.")
    record = views.node(message.node)
    if record is None:
        raise NotFound(f"node {message.node}", "node", str(message.node))
    if record.fingerprint != message.expected:
        raise PreconditionFailed(
            f"The cluster does not list the certificate in this directory as the current one of node "
            f"{message.node}. If the node has just restarted, wait until it is online and try again."
        )
    next_key = NodeKeyRecord(message.node, fingerprint, message.curve_public)
    if views.next_key(message.node) == next_key:
        return None
    if views.next_key(message.node) is not None:
        raise PreconditionFailed(
            f"Node {message.node} already has a different next key, which was created in another copy of its "
            "directory or whose files were lost. That key was not replaced."
        )
    check_unregistered(views, fingerprint)
    holder = node_of_bus_key(views, message.curve_public)
    if len(message.curve_public) != BUS_KEY_CHARS or holder is not None:
        raise InvalidRequest("Invalid request from the client: the bus key is malformed or already in use.")
    draft = TransactionBuilder(views)
    draft.put(node_key(message.node), record)  # Makes every node recompute which certificates it admits.
    draft.put(next_key_key(message.node), next_key)
    return draft.finish(message.request)


def with_next_key(
    views: Views, start: Transaction, node: NodeId, fingerprint: str, now: float
) -> Transaction:
    """Extend the announcement of a start to retire whichever of its two keys the node did not use."""
    next_key = views.next_key(node)
    if next_key is None:
        return start
    puts, key, retired = dict(start.puts), node_key(node), next_key_key(node)
    has_switched = next_key.fingerprint == fingerprint
    if has_switched:
        puts[key] = encode_record(replace(decode_record(puts[key], NodeRecord, key), fingerprint=fingerprint))
    compares = (*start.compares, Compare(retired, views.modified(retired)))
    switch = Transaction(start.request, compares, tuple(puts.items()), (*start.deletes, retired))
    detail = "put into use" if has_switched else "withdrawn"
    event = AuditRecord(now, node, "node-key", f"node {node}", subject=str(node), detail=detail)
    return with_events(views, switch, [event])


def is_registered(views: Views, key: NodeKeyRecord) -> bool:
    """Return True if the certificate and bus key are together the node's current or next key."""
    record = views.node(key.node)
    if record is None:
        return False
    return key in (views.next_key(key.node), NodeKeyRecord(key.node, record.fingerprint, record.curve_public))


def _nodes_by_bus_key(views: Views) -> dict[bytes, NodeId]:
    return {node.curve_public: node.node for node in reversed(views.nodes())}


def node_of_bus_key(views: Views, public_key: bytes) -> NodeId | None:
    """Return the member whose current or next bus key this is, or None."""
    current = views.cached(_nodes_by_bus_key, ("node/",)).get(public_key)
    if current is not None:
        return current
    return next((key.node for key in views.next_keys() if key.curve_public == public_key), None)


def next_bus_key(views: Views, node: NodeId) -> bytes:
    """Return the bus key that a node may have switched to without announcing it, or b"" if there is none."""
    next_key = views.next_key(node)
    return b"" if next_key is None else next_key.curve_public
