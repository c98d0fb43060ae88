"""A join never lowers the cluster's feature level."""

import pytest

from blockstore.codec.feature_level import LEVEL, LEVEL_MIN
from blockstore.codec.messages import JoinNode
from blockstore.control.transactions import commands
from blockstore.errors import InvalidRequest, TransactionConflict
from blockstore.ids import GiB
from tests.unit.control.cluster_state import ControlStateHarness, fingerprint, listening
from tests.unit.control.sim_cluster import sim_cluster


@pytest.mark.parametrize("level", [0, LEVEL - 1])
async def test_older_node_cannot_join_an_upgraded_cluster(level, autojump_clock):
    async with sim_cluster(1) as cluster:
        join = JoinNode(b"", "10.0.0.1", 7009, 8009, "", "", b"", (), (GiB,), cluster.request(), level)
        with pytest.raises(InvalidRequest, match="Upgrade the node"):
            await cluster.ask(1, join)
        assert [node.level for node in cluster.running[0].views.nodes()] == [LEVEL]


def test_node_of_the_previous_release_can_join_until_the_last_member_is_upgraded():
    cluster = ControlStateHarness(1)
    cluster.join(2, started=False)
    commands.check_joining_level(cluster.views, LEVEL_MIN)
    with pytest.raises(InvalidRequest, match="Upgrade the node"):
        commands.check_joining_level(cluster.views, LEVEL_MIN - 1)
    joining = commands.join_node(
        cluster.views,
        listening=listening(3),
        zone=(),
        fingerprint=fingerprint(3),
        disk_bytes=(GiB,),
        request=cluster.requests.next(),
    )
    cluster.start(2)
    with pytest.raises(TransactionConflict):
        cluster.apply(joining)
