from __future__ import annotations

from collections import Counter

from blockstore.codec.files.control_record import JournalChunk, Transaction, VolumeRecord, encode_record
from blockstore.control.assignment import move_transaction, plan_handover, plan_moves
from blockstore.control.state.machine import check_transaction
from blockstore.control.state.views import volume_key
from blockstore.ids import ChunkId, DiskId, NodeId
from tests.unit.control.cluster_state import ControlStateHarness


def with_journal(
    cluster: ControlStateHarness, name: str, owner: int, disks: tuple[int, ...], n_chunks: int = 1
) -> None:
    volume = cluster.views.volume_by_name(name)
    assert volume is not None
    members = tuple(map(DiskId, disks))
    journal = tuple(JournalChunk(ChunkId(volume.volume, 1, 1 + i), members, -1) for i in range(n_chunks))
    record = VolumeRecord(
        volume.volume, name, volume.kind, volume.policy, volume.epoch, NodeId(owner), None, journal, 1.0
    )
    put = (volume_key(volume.volume), encode_record(record))
    cluster.apply(Transaction(cluster.requests.next(), (), (put,)))


def test_new_volumes_are_spread_over_live_nodes() -> None:
    cluster = ControlStateHarness(3)
    for number in range(6):
        cluster.create(f"v{number}")
    assert Counter(volume.owner for volume in cluster.views.volumes()) == {1: 2, 2: 2, 3: 2}


def test_owner_is_replaced_only_after_lease_expiry() -> None:
    cluster = ControlStateHarness(3)
    cluster.create("v")
    with_journal(cluster, "v", 1, ())
    others = {NodeId(2), NodeId(3)}
    assert plan_moves(cluster.views, others, expired=()) == ()
    assert plan_moves(cluster.views, {NodeId(1), *others}, expired={NodeId(1)}) == ()
    [move] = plan_moves(cluster.views, others, expired={NodeId(1)})
    assert (move.old_owner, move.new_owner, move.epoch) == (1, 2, 2)


def test_new_owner_with_local_journal_is_preferred() -> None:
    cluster = ControlStateHarness(4)
    cluster.create("v")
    with_journal(cluster, "v", 1, (1, 4))
    [move] = plan_moves(cluster.views, {NodeId(2), NodeId(3), NodeId(4)}, expired={NodeId(1)})
    assert move.new_owner == 4
    [move] = plan_moves(cluster.views, {NodeId(2), NodeId(3)}, expired={NodeId(1)})
    assert move.new_owner in (2, 3)


def test_dead_node_volumes_are_spread_over_live_nodes() -> None:
    cluster = ControlStateHarness(3)
    for number in range(10):
        cluster.create(f"v{number}")
        with_journal(cluster, f"v{number}", 1, (1, 2, 3))
    moves = plan_moves(cluster.views, {NodeId(2), NodeId(3)}, expired={NodeId(1)})
    assert Counter(move.new_owner for move in moves) == {2: 5, 3: 5}
    cluster.apply(move_transaction(cluster.views, moves, cluster.requests.next()))
    assert all(volume.epoch == 2 and volume.owner in (2, 3) for volume in cluster.views.volumes())
    assert all(len(volume.journal) == 1 for volume in cluster.views.volumes())
    assert plan_moves(cluster.views, {NodeId(2), NodeId(3)}, expired={NodeId(1)}) == ()


def test_volumes_of_long_journals_move_in_several_transactions() -> None:
    """Together their records exceed the transaction size limit."""
    cluster = ControlStateHarness(3)
    for number in range(5):
        cluster.create(f"v{number}")
        with_journal(cluster, f"v{number}", 1, (1, 2, 3), n_chunks=1_500 if number else 3_700)
    n_rounds = 0
    while moves := (
        plan_moves(cluster.views, {NodeId(2), NodeId(3)}, expired={NodeId(1)})
        or plan_handover(cluster.views, {NodeId(2), NodeId(3)}, NodeId(3))
    ):
        transaction = move_transaction(cluster.views, moves, cluster.requests.next())
        check_transaction(transaction)
        cluster.apply(transaction)
        n_rounds += 1
    assert {volume.owner for volume in cluster.views.volumes()} == {NodeId(2)}
    assert n_rounds > 5


def test_nothing_is_assigned_without_live_nodes() -> None:
    cluster = ControlStateHarness(2)
    cluster.create("v")
    assert plan_moves(cluster.views, (), expired={NodeId(1), NodeId(2)}) == ()


def test_stopping_node_hands_over_only_its_volumes() -> None:
    cluster = ControlStateHarness(3)
    for number in range(6):
        cluster.create(f"v{number}")
    all_nodes = {NodeId(1), NodeId(2), NodeId(3)}
    moves = plan_handover(cluster.views, all_nodes, NodeId(1))
    assert {move.old_owner for move in moves} == {1}
    assert Counter(move.new_owner for move in moves) == {2: 1, 3: 1}
    cluster.apply(move_transaction(cluster.views, moves, cluster.requests.next()))
    assert cluster.views.volumes_of(NodeId(1)) == ()
    assert plan_handover(cluster.views, all_nodes, NodeId(1)) == ()
    assert plan_handover(cluster.views, {NodeId(2)}, NodeId(2)) == ()  # There is no other node.


def test_volumes_of_a_removed_node_move_only_after_its_lease() -> None:
    """The node may not have heard of its removal, and serves reads until its lease expires."""
    cluster = ControlStateHarness(3)
    cluster.create("v")
    with_journal(cluster, "v", 4, ())
    live = {NodeId(2), NodeId(4)}
    assert plan_moves(cluster.views, live, expired=()) == ()
    [move] = plan_moves(cluster.views, live, expired={NodeId(4)})
    assert (move.old_owner, move.new_owner) == (4, 2)
