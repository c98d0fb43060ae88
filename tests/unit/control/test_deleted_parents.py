"""A deleted parent volume is retained while clones need it."""

from __future__ import annotations

import pytest

from blockstore.codec.files.control_record import DELETED
from blockstore.control.transactions import commands
from blockstore.control.transactions.deleted_parents import remove_deleted_parent
from blockstore.errors import InvalidRequest, NotFound, TransactionConflict
from blockstore.ids import VolumeId
from tests.unit.control.cluster_state import ControlStateHarness
from tests.unit.control.test_clones import cloning, delete, flat, volume

A = VolumeId(1)


@pytest.fixture
def cluster() -> ControlStateHarness:
    created = ControlStateHarness(3)
    created.create("a", "replicated(2)")
    return created


def end(cluster: ControlStateHarness, number: int = A) -> bool:
    """Try to remove the deleted parent, and return True on success."""
    planned = remove_deleted_parent(cluster.views, volume=VolumeId(number), request=cluster.requests.next())
    if planned is not None:
        cluster.apply(planned)
    return planned is not None


def test_a_deleted_volume_that_a_clone_needs_keeps_an_owner_and_loses_its_name(
    cluster: ControlStateHarness,
) -> None:
    cluster.apply(cloning(cluster, "a", "b"))
    before = volume(cluster, "a")
    delete(cluster, "a")
    left = cluster.views.volume(A)
    assert left is not None
    assert (left.name, left.kind, left.policy, left.owner) == ("a#1", DELETED, before.policy, before.owner)
    assert left.epoch == before.epoch + 1, "the owner must reopen the volume"
    assert cluster.views.volume_by_name("a") is None
    assert cluster.views.deleted_volume(A) is None
    cluster.create("a", "replicated(2)")
    assert volume(cluster, "a").volume == 3


def test_deleted_parent_is_removed_when_unneeded(cluster: ControlStateHarness) -> None:
    cluster.apply(cloning(cluster, "a", "b"))
    cluster.apply(cloning(cluster, "b", "c", anchor=7))
    assert not end(cluster), "it was not deleted"
    delete(cluster, "a")
    assert not end(cluster)
    cluster.apply(flat(cluster, "b"))
    assert not end(cluster), "a clone of the clone needs it"
    cluster.apply(flat(cluster, "c"))
    assert end(cluster)
    assert cluster.views.volume(A) is None
    assert cluster.views.volume_by_name("a#1") is None
    assert cluster.views.deleted_volume(A) is not None
    assert not end(cluster)


def test_removal_conflicts_with_concurrent_creation(cluster: ControlStateHarness) -> None:
    cluster.apply(cloning(cluster, "a", "b"))
    delete(cluster, "a")
    late = cloning(cluster, "b", "c", anchor=7)
    cluster.apply(flat(cluster, "b"))
    planned = remove_deleted_parent(cluster.views, volume=A, request=cluster.requests.next())
    with pytest.raises(TransactionConflict):
        cluster.apply(late)
    cluster.create("other")
    with pytest.raises(TransactionConflict):
        cluster.apply(planned)


def test_delete_conflicts_with_concurrent_clone(cluster: ControlStateHarness) -> None:
    late = commands.delete_volume(cluster.views, name="a", request=cluster.requests.next())
    cluster.apply(cloning(cluster, "a", "b"))
    with pytest.raises(TransactionConflict):
        cluster.apply(late)


def test_deleted_intermediate_clone_is_flattened(cluster: ControlStateHarness) -> None:
    cluster.apply(cloning(cluster, "a", "b"))
    cluster.apply(cloning(cluster, "b", "c", anchor=7))
    delete(cluster, "b")
    left = cluster.views.clone(VolumeId(2))
    assert left is not None
    assert left.flatten
    child = cluster.views.clone(VolumeId(3))
    assert child is not None
    assert not child.flatten


def test_deleted_parent_is_not_addressable_by_name(cluster: ControlStateHarness) -> None:
    cluster.apply(cloning(cluster, "a", "b"))
    delete(cluster, "a")
    with pytest.raises(NotFound):
        delete(cluster, "a#1")
    with pytest.raises(InvalidRequest):
        cluster.create("x", kind=DELETED)


def keys(cluster: ControlStateHarness) -> set[str]:
    """Return all control plane keys that concern volumes."""
    folders = ("volume/", "name/", "clone/", "deleted/")
    return {key for folder in folders for key, _ in cluster.state.prefixed(folder)}


def test_deleted_volume_leaves_only_a_tombstone(cluster: ControlStateHarness) -> None:
    before = keys(cluster)
    cluster.create("plain")
    cluster.apply(cloning(cluster, "a", "clone"))
    delete(cluster, "plain")
    delete(cluster, "clone")
    assert keys(cluster) == before | {"deleted/00000002", "deleted/00000003"}
    assert cluster.views.bases() == frozenset(), "or the chunks that it shared would stay for ever"
    delete(cluster, "a")
    assert keys(cluster) == {f"deleted/{number:08d}" for number in (1, 2, 3)}


def test_deleted_clone_chain_is_fully_removed(cluster: ControlStateHarness) -> None:
    cluster.apply(cloning(cluster, "a", "b"))
    cluster.apply(cloning(cluster, "b", "c", anchor=7))
    for name in ("a", "b", "c"):
        delete(cluster, name)
    for _ in range(2):  # Owners do this after every control plane change.
        for volume_id in (VolumeId(1), VolumeId(2)):
            ended = remove_deleted_parent(cluster.views, volume=volume_id, request=cluster.requests.next())
            if ended is not None:
                cluster.apply(ended)
    assert keys(cluster) == {f"deleted/{number:08d}" for number in (1, 2, 3)}


def test_live_bucket_is_never_removed_as_deleted_parent(cluster: ControlStateHarness) -> None:
    assert cluster.views.bases() == frozenset()
    assert remove_deleted_parent(cluster.views, volume=A, request=cluster.requests.next()) is None
    assert remove_deleted_parent(cluster.views, volume=VolumeId(9), request=cluster.requests.next()) is None
