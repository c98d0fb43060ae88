"""The rules for replacing dead nodes, and the transaction that does it (docs/design/replacement.md).

One transaction deletes the old nodes with their disks and adds the new node. The new node may take over an
address, but never an ID or a key, so it inherits no vote, acknowledgment or lease. This module performs no
I/O.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence

from blockstore.codec.files.control_record import NodeRecord, ReplacementGrantRecord, Transaction
from blockstore.codec.messages import CreateCredential, ReplaceNodes
from blockstore.control.health.disk_loss import DiskLoss
from blockstore.control.health.summary import format_volume_names
from blockstore.control.state.transaction_builder import TransactionBuilder
from blockstore.control.state.views import Views, replacement_grant_key
from blockstore.control.transactions.credentials import JOIN
from blockstore.control.transactions.decommission import remove_node
from blockstore.errors import InvalidRequest, LastCopy, NotFound, PermissionDenied, Unavailable
from blockstore.ids import NodeId
from blockstore.placement.class_needs import class_name
from blockstore.placement.policy import normalize_class
from blockstore.runtime.interfaces import Peer

SILENT_SECONDS_MIN = 10.0
"""How long a node must be silent before it can be replaced. systemd restarts a crashed node after 5 s."""


def describe_nodes(nodes: Iterable[int]) -> str:
    """Return a phrase such as "node 3" or "nodes 5, 6"."""
    numbers = sorted(nodes)
    return f"node{'' if len(numbers) == 1 else 's'} {', '.join(map(str, numbers))}"


def with_grant(views: Views, creation: Transaction, message: CreateCredential) -> Transaction:
    """Extend the creation of a join credential to record which nodes it may replace."""
    if not message.replaces:
        return creation
    if message.role != JOIN:
        raise InvalidRequest("Only a credential with the role join names nodes to replace.")
    nodes = tuple(record.node for record in find_replaced(views, message.replaces))
    draft = TransactionBuilder(views)
    draft.include(creation)
    draft.put(replacement_grant_key(message.name), ReplacementGrantRecord(message.fingerprint, nodes))
    return draft.finish(creation.request)


def find_replaced(views: Views, nodes: Collection[NodeId]) -> list[NodeRecord]:
    """Return the nodes that are still members. Raise NotFound for an ID that was never issued."""
    for node in nodes:
        if not 0 < node < views.next_id("node"):
            raise NotFound(f"node {node}", "node", str(node))
    return [record for node in sorted(set(nodes)) if (record := views.node(node)) is not None]


def check_request(views: Views, peer: Peer, message: ReplaceNodes, old: Sequence[NodeRecord]) -> None:
    """Check everything about the replacement of `old` that follows from the control plane state alone."""
    nodes = {record.node for record in old}
    if peer.role == JOIN:
        _check_grant(views, peer, nodes, accept_loss=message.accept_loss)
    if len({record.machine for record in old} - {""}) > 1:
        raise InvalidRequest(
            f"The {describe_nodes(nodes)} are on different machines. Replace one machine at a time."
        )
    classes = {disk.disk_class for node in nodes for disk in views.disks_of(node)}
    if classes and normalize_class(message.disk_class) not in classes:
        options = " or ".join(f"`--class {class_name(name)}`" for name in sorted(classes))
        raise InvalidRequest(
            f"The disks of {describe_nodes(nodes)} have another class, and their data can be rebuilt only "
            f"within that class. Pass {options}."
        )


def _check_grant(views: Views, peer: Peer, nodes: set[NodeId], *, accept_loss: bool) -> None:
    """Check that an admin created the join credential for these nodes."""
    grant = views.replacement_grant(peer.name)
    granted = grant.nodes if grant is not None and grant.fingerprint == peer.fingerprint else ()
    if forbidden := nodes.difference(granted):
        options = " ".join(f"--replace {node}" for node in sorted(nodes))
        raise PermissionDenied(
            f"The credential {peer.name!r} may not replace {describe_nodes(forbidden)}."
        ).with_remedy(f"Create one that may with `blockstore credential create NAME --role join {options}`.")
    if accept_loss:
        raise PermissionDenied("A join credential cannot give up data.").with_remedy(
            "Use an admin credential."
        )


def check_dead(record: NodeRecord, *, is_running: bool, silent_seconds: float) -> None:
    """Check that a node is dead, as far as the cluster can tell.

    Raises:
        InvalidRequest: The node is running.
        Unavailable: The node may only be restarting.
    """
    if is_running:
        raise still_running(record.node)
    if record.incarnation and silent_seconds < SILENT_SECONDS_MIN:
        raise Unavailable(
            f"Node {record.node} may still be running. It can be replaced once no node has heard from it for "
            f"{SILENT_SECONDS_MIN:.0f} seconds."
        )


def still_running(node: NodeId) -> InvalidRequest:
    """Build the error for the replacement of a node that responds."""
    return InvalidRequest(
        f"Node {node} is still running, so it cannot be replaced. If it is broken, stop it first. Otherwise, "
        f"join without --replace and drain it with `blockstore node remove {node}`."
    )


def check_no_loss(views: Views, nodes: Collection[NodeId], loss: DiskLoss) -> None:
    """Check that the running nodes can rebuild everything that `nodes` hold.

    Raises:
        LastCopy: Some data cannot be rebuilt.
        Unavailable: The answer is not known.
    """
    if loss.losing:
        raise LastCopy(
            f"Replacing {describe_nodes(nodes)} would lose data in "
            f"{format_volume_names(views, loss.losing)}, because the running nodes cannot rebuild it."
        )
    if loss.unknown:
        raise Unavailable(
            f"It is not known whether replacing {describe_nodes(nodes)} would lose data in "
            f"{format_volume_names(views, loss.unknown)}."
        ).with_remedy(
            "Start the nodes that are down and try again. If that data stays unavailable, pass "
            "`--accept-loss`."
        )


def with_removals(views: Views, joining: Transaction, nodes: Iterable[NodeId]) -> Transaction:
    """Extend a join to remove the old nodes. It conflicts if one of them starts or any disk changes."""
    draft = TransactionBuilder(views)
    draft.include(joining)
    for node in nodes:
        draft.include(remove_node(views, node=node, request=joining.request))
    return draft.finish(joining.request)
