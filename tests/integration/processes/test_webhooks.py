"""Webhooks on real daemons."""

from __future__ import annotations

import pytest

import blockstore
from blockstore.daemon.local_cluster import LocalCluster
from blockstore_cli.dev import wait_until_settled
from tests.support.processes.teams import certify, connect
from tests.support.waiting import wait_until
from tests.support.webhooks import EventReceiver


def test_no_event_is_lost_when_the_owner_is_killed(tmp_path):
    with (
        LocalCluster.create(tmp_path / "lab", 3) as cluster,
        connect(cluster) as store,
        EventReceiver() as receiver,
    ):
        wait_until_settled(cluster)
        bucket = store.create_bucket("team-photos")
        store.add_webhook("index", f"{receiver.url}/SECRET", volumes="team-*", token="SECRET")
        store.add_webhook("foreign", receiver.url, volumes="other")
        with connect(cluster, certify(cluster, tmp_path, "team", "team-*")) as team:
            team.subscribe_webhook("index", "team-photos")
            assert [(each.name, each.origin) for each in team.webhooks()] == [("index", None)]
            with pytest.raises(blockstore.PermissionDenied):
                team.remove_webhook("index", force=True)
        names = [f"{index:02}" for index in range(30)]
        for name in names[:10]:
            bucket.put(name, b"")
        receiver.wait_for("Put 09")
        receiver.status = 503
        for name in names[10:20]:
            bucket.put(name, b"")
        wait_until(lambda: store.webhook_deliveries()[0].is_failing)
        cluster.nodes[store.buckets()[0].owner - 1].kill()
        for name in names[20:]:
            bucket.put(name, b"")
        receiver.status = 200
        assert list(dict.fromkeys(receiver.wait_for("Put 29"))) == [f"Put {name}" for name in names]
        assert not any("SECRET" in node.log.read_text() for node in cluster.nodes)
