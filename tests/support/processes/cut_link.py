"""Cut the network link between two of three hosts, and print each node's status as JSON.

Run `python -m tests.support.processes.cut_link DIRECTORY` in private namespaces.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import blockstore
from blockstore.daemon.local_cluster import LocalNode
from blockstore_cli.dev import wait_until_settled
from chaos.cluster import ChaosCluster
from chaos.network import INSIDE, NamespaceNetwork
from tests.support.waiting import wait_for, wait_until

SCRAPE = "import sys, urllib.request as u; print(u.urlopen(sys.argv[1], timeout=60).read().decode())"
"""Runs on the node's host, because metrics are served on loopback."""


class NodeObserver:
    """A node, and a client that contacts this node first."""

    def __init__(self, node: LocalNode, credentials: Path, store: blockstore.Store) -> None:
        self.node, self.store = node, store
        self._credentials = credentials
        [self._metrics] = wait_until(
            lambda: [vitals.told.metrics for vitals in store.vitals() if vitals.told.node == node.node]
        )

    def fetch_status(self) -> dict[str, Any]:
        """Return this node's view of health: `cluster status`, its exit code and the metric."""
        environment = {name: value for name, value in os.environ.items() if name != INSIDE}
        environment |= {
            "BLOCKSTORE": f"tcp://{self.node.address}",
            "BLOCKSTORE_CREDENTIALS": str(self._credentials),
        }
        command = [sys.executable, "-m", "blockstore_cli.main", "cluster", "status", "--json"]
        done = subprocess.run(command, capture_output=True, text=True, check=False, env=environment)
        assert done.returncode < 3, done.stderr
        report = json.loads(done.stdout)
        return {
            "exit": done.returncode,
            "sentence": report["sentence"],
            "facts": [[fact["severity"], fact["what"]] for fact in report["facts"]],
            "seen_by": report["seen_by"],
            "leaders": [node["id"] for node in report["nodes"] if node["leader"]],
            "why_not_stop": {node.node: node.why_not_stop for node in self.store.status().nodes},
            "metric": self.severity_in_metrics(),
        }

    def severity_in_metrics(self) -> float:
        command = [*self.node.wrapper, sys.executable, "-c", SCRAPE, f"http://{self._metrics}/metrics"]
        lines = subprocess.run(command, capture_output=True, text=True, check=True).stdout.splitlines()
        [line] = [metric for metric in lines if metric.startswith("blockstore_health_severity{")]
        return float(line.split()[-1])


def is_steady(reports: list[dict[str, Any]], ends: tuple[int, int]) -> bool:
    """Return True if the reports agree, and none was taken during an election or a late heartbeat."""
    report = reports[0]
    [bridge] = {1, 2, 3} - set(ends)
    return (
        reports == [report] * len(reports)
        and report["exit"] == report["metric"] == 1
        and report["leaders"] == [report["seen_by"]]
        and any("reach each other" in message for _, message in report["facts"])
        and "reach each other" in report["why_not_stop"][bridge]
    )


def cut(lab: NamespaceNetwork, nodes: list[NodeObserver], *, at_leader: bool) -> dict[str, Any]:
    """Cut a link, use the store once all nodes have noticed, and return their reports once they agree.

    The nodes are asked one after another, and the write adds a warning at some time after it has returned.
    """
    leader = int(wait_until(lambda: nodes[0].store.status().leader))
    followers = [number for number in (1, 2, 3) if number != leader]
    first, second = (leader, followers[0]) if at_leader else followers

    def until_each(holds: Callable[[set[str]], bool]) -> None:
        wait_until(lambda: all(holds({fact.code for fact in node.store.status().facts}) for node in nodes))

    links = [(first, second), (second, first)]
    lab.cut(links)
    until_each(lambda codes: "link-cut" in codes and not codes & {"no-owner", "owner-starting"})
    bucket = nodes[0].store.bucket("photos")
    bucket.put("meanwhile", b"it works")
    report = {
        "ends": sorted((first, second)),
        "works": bucket.get("meanwhile") == b"it works" and len(bucket.get("before")) == 300_000,
        "said": wait_for(
            lambda: [node.fetch_status() for node in nodes],
            lambda reports: is_steady(reports, (first, second)),
        ),
    }
    lab.heal(links)
    until_each(lambda codes: not codes)
    return report


def main(directory: Path) -> None:
    with ExitStack() as stack:
        site = stack.enter_context(ChaosCluster(directory / "lab", 3, plain=False, with_hosts=True))
        credentials = site.cluster.credentials
        assert site.lab is not None
        assert credentials is not None
        wait_until_settled(site.cluster)
        nodes: list[NodeObserver] = []
        for node in site.nodes:
            store = blockstore.connect(f"tcp://{node.address}", credentials=credentials)
            nodes.append(NodeObserver(node, credentials, stack.enter_context(store)))
        nodes[0].store.create_bucket("photos").put("before", b"x" * 300_000)
        report = {
            "followers": cut(site.lab, nodes, at_leader=False),
            "with leader": cut(site.lab, nodes, at_leader=True),
        }
    print(json.dumps(report))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
