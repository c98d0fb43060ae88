"""The guard of a versioned bucket, also against transactions that were built before it."""

from __future__ import annotations

import pytest

from blockstore.codec.messages import GUARD_LOCKED, GUARD_VERSIONED, NO_GUARD
from blockstore.control.state.transaction_builder import TransactionBuilder
from blockstore.control.transactions import commands
from blockstore.control.transactions.deleted_parents import drop_volume
from blockstore.control.transactions.guards import change_guard
from blockstore.errors import ObjectLocked, PreconditionFailed, TransactionConflict
from tests.unit.control.cluster_state import ControlStateHarness


@pytest.fixture
def cluster() -> ControlStateHarness:
    cluster = ControlStateHarness(3)
    cluster.create("a")
    return cluster


def guard(cluster, level: int, volume: int = 1):
    return change_guard(cluster.views, volume, level, cluster.requests.next())


def delete(cluster, overrides: int = NO_GUARD):
    return commands.delete_volume(
        cluster.views, name="a", request=cluster.requests.next(), overrides=overrides
    )


def weaken(cluster, **options):
    request = cluster.requests.next()
    return commands.change_policy(cluster.views, name="a", policy="replicated(1)", request=request, **options)


def add_clone(cluster) -> None:
    views, request = cluster.views, cluster.requests.next()
    source = {
        "parent": views.volume(1),
        "lineage": commands.lineage_of(views, 1),
        "snapshot": "s",
        "anchor": 5,
    }
    cluster.apply(
        commands.create_clone(views, [1], name="b", root=b"", created=0.0, request=request, **source)
    )


@pytest.mark.parametrize("has_clone", [False, True])
@pytest.mark.parametrize(
    ("level", "error"), [(GUARD_VERSIONED, PreconditionFailed), (GUARD_LOCKED, ObjectLocked)]
)
def test_deletion_must_override_the_guard(cluster, level, error, has_clone) -> None:
    cluster.apply(guard(cluster, level))
    if has_clone:
        add_clone(cluster)
        assert cluster.views.guard(2) == GUARD_VERSIONED
    for overrides in range(level):
        with pytest.raises(error):
            delete(cluster, overrides)
    with pytest.raises(error):  # as the end of an archive does
        drop_volume(TransactionBuilder(cluster.views), cluster.views, cluster.views.volume(1))
    cluster.apply(delete(cluster, level))
    assert (cluster.views.volume_by_name("a"), cluster.views.guard(1)) == (None, NO_GUARD)


@pytest.mark.parametrize("is_guard_first", [False, True])
@pytest.mark.parametrize("build", [delete, weaken])
def test_only_one_side_of_a_race_wins(cluster, build, is_guard_first) -> None:
    racing = [build(cluster), guard(cluster, GUARD_LOCKED)]
    cluster.apply(racing.pop(is_guard_first))
    with pytest.raises(TransactionConflict):
        cluster.apply(racing.pop())


@pytest.mark.parametrize("locked", [1, 2])
def test_only_an_operator_changes_the_policy_of_locked_or_shared_data(cluster, locked) -> None:
    add_clone(cluster)
    cluster.apply(guard(cluster, GUARD_LOCKED, locked))
    with pytest.raises(ObjectLocked):
        weaken(cluster)
    cluster.apply(weaken(cluster, is_operator=True))
    assert cluster.views.volume(1).policy == "replicated(1)"
