"""Deciding whether repair has finished."""

from __future__ import annotations

import pytest

from blockstore.control.transactions.decommission import remove_node
from blockstore.ids import NodeId
from tests.unit.control.cluster_state import Chunks, ControlStateHarness, build_owner_reports
from tests.unit.control.test_assignment import with_journal
from tests.unit.control.test_health import observed


def is_unfinished(cluster: ControlStateHarness, chunks: dict[str, Chunks], dead: int = 0) -> bool:
    live = cluster.nodes - {NodeId(dead)}
    reported = build_owner_reports(cluster, live, chunks)
    return observed(live, reported).safety(cluster.views).is_unfinished()


@pytest.fixture
def cluster() -> ControlStateHarness:
    """A cluster from which node 5 and its disk were removed."""
    created = ControlStateHarness(5)
    for owner, name in enumerate(("v", "w"), 1):
        created.create(name, "replicated(3)")
        with_journal(created, name, owner, (1, 2, 3))
    created.apply(remove_node(created.views, node=NodeId(5), request=created.requests.next()))
    return created


COMPLETE: Chunks = (((1, 2, 3), 2), ((2, 3, 4), 2))
DEGRADED: Chunks = (((1, 2, 3), 2), ((2, 3, 5), 2))


def test_finished_when_all_volumes_are_fully_redundant(cluster: ControlStateHarness) -> None:
    assert is_unfinished(cluster, {"v": DEGRADED, "w": COMPLETE})
    assert is_unfinished(cluster, {"v": COMPLETE, "w": DEGRADED})
    assert not is_unfinished(cluster, {"v": COMPLETE, "w": COMPLETE})


def test_unknown_volume_is_unfinished(cluster: ControlStateHarness) -> None:
    """A volume is briefly unreported while its owner changes."""
    with_journal(cluster, "w", 4, (1, 2, 3))
    assert is_unfinished(cluster, {"v": COMPLETE, "w": COMPLETE}, dead=4)


def test_offline_node_is_not_waited_for(cluster: ControlStateHarness) -> None:
    """Its fragments count again when it is back."""
    assert not is_unfinished(cluster, {"v": COMPLETE, "w": COMPLETE}, dead=4)


def test_unrecoverable_data_is_not_waited_for(cluster: ControlStateHarness) -> None:
    assert not is_unfinished(cluster, {"v": (((0, 5), 1),), "w": COMPLETE})
