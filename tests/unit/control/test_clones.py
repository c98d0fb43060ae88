"""Control plane transactions that create, flatten and delete clones."""

from __future__ import annotations

from itertools import pairwise

import pytest

from blockstore.codec.files.control_record import (
    CloneBase,
    DeletedVolumeRecord,
    Transaction,
    VolumeRecord,
    encode_record,
)
from blockstore.codec.messages import Compare
from blockstore.control.state.views import deleted_key, is_to_flatten, volume_key
from blockstore.control.transactions import commands
from blockstore.errors import AlreadyExists, InvalidRequest, NotFound, TransactionConflict
from blockstore.ids import VolumeId
from tests.unit.control.cluster_state import ControlStateHarness


def volume(cluster: ControlStateHarness, name: str) -> VolumeRecord:
    result = cluster.views.volume_by_name(name)
    assert result is not None
    return result


def cloning(
    cluster: ControlStateHarness,
    parent: str,
    name: str,
    anchor: int = 5,
    lineage: commands.CloneLineage | None = None,
) -> Transaction:
    record = volume(cluster, parent)
    return commands.create_clone(
        cluster.views,
        cluster.nodes,
        parent=record,
        lineage=lineage or commands.lineage_of(cluster.views, record.volume),
        snapshot="s",
        anchor=anchor,
        name=name,
        root=b"root",
        created=2.0,
        request=cluster.requests.next(),
    )


def flat(cluster: ControlStateHarness, name: str) -> Transaction:
    ended = commands.end_clone(
        cluster.views, volume=volume(cluster, name).volume, request=cluster.requests.next()
    )
    assert ended is not None
    return ended


def delete(cluster: ControlStateHarness, name: str) -> None:
    cluster.apply(commands.delete_volume(cluster.views, name=name, request=cluster.requests.next()))


@pytest.fixture
def cluster() -> ControlStateHarness:
    created = ControlStateHarness(3)
    created.create("a", "replicated(2)")
    return created


def test_clone_inherits_policy_and_records_its_bases(cluster: ControlStateHarness) -> None:
    cluster.apply(cloning(cluster, "a", "b"))
    created = volume(cluster, "b")
    assert (created.kind, created.policy, created.root, created.journal, created.epoch) == (
        "bucket",
        "replicated(2)",
        b"root",
        (),
        1,
    )
    cluster.apply(cloning(cluster, "b", "c", anchor=7))
    record = cluster.views.clone(volume(cluster, "c").volume)
    assert record is not None
    assert (record.parent, record.snapshot) == ("b", "s")
    assert record.bases == (CloneBase(VolumeId(2), 7), CloneBase(VolumeId(1), 5))
    assert cluster.views.bases() == {1, 2}
    assert cluster.views.anchors_of(VolumeId(1)) == {5}


def test_bases_survive_deletion_of_intermediate_clone(cluster: ControlStateHarness) -> None:
    cluster.apply(cloning(cluster, "a", "b"))
    cluster.apply(cloning(cluster, "b", "c", anchor=7))
    delete(cluster, "b")
    cluster.apply(flat(cluster, "b#2"))  # The deleted parent no longer depends on the first volume.
    assert cluster.views.bases() == {1, 2}
    cluster.apply(flat(cluster, "c"))
    assert cluster.views.bases() == set()


def test_stale_owner_cannot_create_clone(cluster: ControlStateHarness) -> None:
    """Its anchor may be released by then."""
    late = cloning(cluster, "a", "b")
    key, record = volume_key(VolumeId(1)), volume(cluster, "a")
    compare = Compare(key, cluster.views.modified(key))
    cluster.apply(Transaction(cluster.requests.next(), (compare,), ((key, encode_record(record)),)))
    with pytest.raises(TransactionConflict):
        cluster.apply(late)


def test_no_clone_is_made_of_a_volume_that_was_deleted_meanwhile(cluster: ControlStateHarness) -> None:
    late = cloning(cluster, "a", "b")
    delete(cluster, "a")
    with pytest.raises(TransactionConflict):
        cluster.apply(late)


def test_clone_with_stale_bases_conflicts(cluster: ControlStateHarness) -> None:
    cluster.apply(cloning(cluster, "a", "b"))
    lineage = commands.lineage_of(cluster.views, volume(cluster, "b").volume)
    assert lineage.bases == (CloneBase(VolumeId(1), 5),)
    cluster.apply(flat(cluster, "b"))
    with pytest.raises(TransactionConflict):
        cluster.apply(cloning(cluster, "b", "c", lineage=lineage))
    cluster.apply(cloning(cluster, "b", "c", anchor=7))
    assert cluster.views.bases() == {2}


def test_taken_or_invalid_name_is_refused(cluster: ControlStateHarness) -> None:
    with pytest.raises(AlreadyExists, match="bucket 'a'"):
        cloning(cluster, "a", "a")
    with pytest.raises(InvalidRequest, match="name"):
        cloning(cluster, "a", "No")


def test_clone_depth_is_limited(cluster: ControlStateHarness) -> None:
    names = ["a", *(f"c{number}" for number in range(commands.BASES_MAX + 1))]
    for parent, name in pairwise(names[:-1]):
        cluster.apply(cloning(cluster, parent, name))
    with pytest.raises(InvalidRequest, match=r"(?i)flatten"):
        cloning(cluster, names[-2], names[-1])


def test_clone_flattens_on_request_or_without_base_owner(cluster: ControlStateHarness) -> None:
    views = cluster.views

    def should_flatten(name: str) -> bool:
        record = views.clone(volume(cluster, name).volume)
        assert record is not None
        return is_to_flatten(views, record)

    for name in ("b", "c"):
        cluster.apply(cloning(cluster, "a", name))
    cluster.apply(commands.flatten_volume(views, name="b", request=cluster.requests.next()))
    assert (should_flatten("b"), should_flatten("c")) == (True, False)
    assert commands.flatten_volume(views, name="b", request=cluster.requests.next()) is None
    assert commands.flatten_volume(views, name="a", request=cluster.requests.next()) is None
    with pytest.raises(NotFound):
        commands.flatten_volume(views, name="x", request=cluster.requests.next())
    delete(cluster, "a")
    assert not should_flatten("c"), "the deleted parent still has an owner"
    # Older releases delete a volume like this, even if clones need it.
    key = deleted_key(VolumeId(1))
    record = encode_record(DeletedVolumeRecord(VolumeId(1), "a"))
    cluster.apply(Transaction(cluster.requests.next(), (), ((key, record),), (volume_key(VolumeId(1)),)))
    assert should_flatten("c")


def test_stale_owner_cannot_finish_flattening(cluster: ControlStateHarness) -> None:
    cluster.apply(cloning(cluster, "a", "b"))
    late = flat(cluster, "b")
    key, record = volume_key(VolumeId(2)), volume(cluster, "b")
    compare = Compare(key, cluster.views.modified(key))
    cluster.apply(Transaction(cluster.requests.next(), (compare,), ((key, encode_record(record)),)))
    with pytest.raises(TransactionConflict):
        cluster.apply(late)
    cluster.apply(flat(cluster, "b"))
    assert commands.end_clone(cluster.views, volume=VolumeId(2), request=cluster.requests.next()) is None
