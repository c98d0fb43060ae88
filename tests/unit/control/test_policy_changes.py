"""Changing a volume's policy affects only new writes."""

from __future__ import annotations

import pytest

from blockstore.codec.files.control_record import VolumeRecord
from blockstore.control.transactions import commands
from blockstore.errors import InvalidRequest, NotFound
from blockstore.placement.policy import Policy
from tests.unit.control.cluster_state import ControlStateHarness
from tests.unit.control.test_assignment import with_journal


def change(cluster: ControlStateHarness, policy: str = "", target: int = 0, name: str = "v") -> bool:
    planned = commands.change_policy(
        cluster.views, name=name, policy=policy, target=target, request=cluster.requests.next()
    )
    if planned is not None:
        cluster.apply(planned)
    return planned is not None


def record(cluster: ControlStateHarness, name: str = "v") -> VolumeRecord:
    result = cluster.views.volume_by_name(name)
    assert result is not None
    return result


def test_policy_change_raises_epoch_and_keeps_the_rest() -> None:
    cluster = ControlStateHarness(6)
    cluster.create("v", "replicated(2)")
    cluster.create("w", "replicated(2)")
    with_journal(cluster, "v", 4, (4, 5))
    before, other = record(cluster), record(cluster, "w")
    assert change(cluster, "ec(3,2)")
    after = record(cluster)
    assert (after.policy, after.epoch, after.target) == ("ec(3,2)", before.epoch + 1, 0)
    assert (after.owner, after.journal, after.name, after.created) == (
        4, before.journal, before.name, before.created,
    )  # fmt: skip
    assert record(cluster, "w") == other
    for text in ("ec(3,2)", Policy.parse("ec(3,2)").journal_policy().text):
        assert cluster.views.policy(text) is not None, "placement groups exist immediately"


def test_same_policy_is_a_no_op() -> None:
    cluster = ControlStateHarness(4)
    cluster.create("v", "replicated(2)")
    assert not change(cluster, "replicated(2)")
    assert change(cluster, target=4)
    assert record(cluster).target == 4
    assert not change(cluster, target=4)
    policy = record(cluster).policy
    assert change(cluster, policy), "it was chosen by a target, and is asked for by name now"
    assert (record(cluster).policy, record(cluster).target) == (policy, 0)


def test_invalid_policy_change_is_refused() -> None:
    cluster = ControlStateHarness(3)
    cluster.create("v", "replicated(2)")
    revision = cluster.views.revision
    for policy, target, name, error in (
        ("replicated(4)", 0, "v", InvalidRequest),
        ("nonsense", 0, "v", InvalidRequest),
        ("replicated(3)", 4, "v", InvalidRequest),
        ("", 99, "v", InvalidRequest),
        ("replicated(3)", 0, "x", NotFound),
    ):
        with pytest.raises(error):
            change(cluster, policy, target, name)
    assert cluster.views.revision == revision
