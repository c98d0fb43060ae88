"""Real daemons export the metrics of each class, and keep the last disks of a class that is needed."""

from __future__ import annotations

import re
from urllib.request import urlopen

import pytest

import blockstore
from blockstore.daemon.local_cluster import LocalCluster
from blockstore.errors import InvalidRequest
from blockstore_cli.dev import wait_until_settled
from tests.support.waiting import wait_for


def test_metrics_and_removal_know_the_classes(tmp_path):
    with LocalCluster.create(tmp_path / "c", 2, security="plain") as cluster:
        wait_until_settled(cluster)
        with blockstore.connect(cluster.location) as store:
            store.set_disk_class(2, "hdd")
            store.create_bucket("cold", policy="replicated(1,class=hdd)")
            for node, scope in ((1, "without a class"), (2, "of class hdd")):
                for action in (store.drain_node, store.remove_node, lambda n: store.plan_node("drain", n)):
                    with pytest.raises(InvalidRequest, match=f"no usable disk {scope}"):
                        action(node)

            def scrape_classes() -> set[tuple[str, str]]:
                lines = []
                for vitals in store.vitals():
                    with urlopen(f"http://{vitals.told.metrics}/metrics") as response:
                        lines += response.read().decode().splitlines()
                matches = (re.match(r'blockstore_class_(\w+)\{.*disk_class="(\w+)"', line) for line in lines)
                return {(match[1], match[2]) for match in matches if match}

            names = ("capacity_bytes", "used_bytes", "free_bytes", "full")
            expected = {(name, disk_class) for name in names for disk_class in ("default", "hdd")}
            wait_for(scrape_classes, lambda scraped: scraped == expected)
