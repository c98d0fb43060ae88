"""With the readiness probe of the Kubernetes manifest, no pod is evictable while its node must not stop."""

from __future__ import annotations

import re

import trio

from blockstore.daemon.scraping_shell import Scraped
from tests.pages import ROOT
from tests.simulation.case import Case, run

MANIFEST = (ROOT / "packaging" / "kubernetes" / "blockstore.yaml").read_text()
[READINESS_PATH] = re.findall(r"readinessProbe:\s+httpGet: \{ path: (\S+),", MANIFEST)
[MAX_UNAVAILABLE] = map(int, re.findall(r"maxUnavailable: (\d+)", MANIFEST))


async def fetch_passing(case: Case, path: str) -> set[int]:
    """Return the nodes that answer 200."""
    passing = set[int]()
    for node in case.cluster.running:
        server = Scraped(node.control, node.disks, node.host, (), tuple)
        if (await server.respond(f"GET {path} HTTP/1.1\r\n\r\n".encode())).split()[1] == b"200":
            passing.add(node.facts.node)
    return passing


async def fetch_evictable(case: Case) -> set[int]:
    """Apply the rule of Kubernetes: a pod may be evicted if the other ready pods fill the budget."""
    pods, ready = {node.number for node in case.cluster.nodes}, await fetch_passing(case, READINESS_PATH)
    return {pod for pod in pods if len(ready - {pod}) >= len(pods) - MAX_UNAVAILABLE}


def test_node_with_the_only_copy_cannot_be_evicted() -> None:
    async def script(case: Case) -> None:
        await case.store.delete_bucket("x")
        bucket = await case.store.create_bucket("once", policy="replicated(1)")
        await bucket.put("key", b"value")
        await case.settled()
        may_stop = {node.node for node in (await case.store.status()).nodes if node.may_stop}
        assert len(may_stop) == 2
        assert await fetch_evictable(case) == set()
        assert await fetch_passing(case, "/may-stop") == may_stop

    run("replicated(3)", 3, script)


def test_any_pod_of_a_healthy_cluster_can_be_evicted() -> None:
    async def script(case: Case) -> None:
        await case.settled()
        assert await fetch_evictable(case) == {1, 2, 3}

    run("replicated(3)", 3, script)


def test_no_second_pod_can_be_evicted_until_the_first_is_back() -> None:
    async def script(case: Case) -> None:
        node = case.cluster.node(3)
        case.cluster.kill(node, power=False)
        await trio.sleep(3)
        assert await fetch_evictable(case) <= {3}
        case.cluster.start(node)
        await trio.sleep(3)
        await case.settled()
        assert await fetch_evictable(case) == {1, 2, 3}

    run("replicated(3)", 3, script)
