"""Audit events for nodes that join, are drained, are removed or are replaced."""

from __future__ import annotations

from blockstore.codec.files.control_record import AuditRecord, NodeRecord, Transaction
from blockstore.control.state.audit_trail import with_events
from blockstore.control.state.views import Views
from blockstore.ids import NodeId
from blockstore.runtime.interfaces import host_port


def with_drain_event(
    views: Views, removal: Transaction, node: NodeRecord, leader: NodeId, now: float
) -> Transaction:
    """Extend the leader's removal of a drained node with its event. `now` is a Unix time."""
    detail = f"{describe_location(node.host, node.port, node.machine)} was drained and removed"
    event = AuditRecord(now, leader, "node-removed", "", subject=str(node.node), detail=detail)
    return with_events(views, removal, [event])


def describe_location(host: str, port: int, machine: str) -> str:
    """Describe where a node runs. After a removal, no other record tells."""
    return f"({host_port(host, port)}{f' on machine {machine}' if machine else ''})"
