"""With the readiness probe of the Kubernetes manifest, no pod is evictable while its node must not stop."""

from __future__ import annotations

import re
from itertools import product

import trio

from blockstore.daemon.metrics_endpoint import MetricsEndpoint
from blockstore.runtime.http.messages import HttpRequest
from tests.support.paths import ROOT
from tests.support.simulation.scenario import SimScenario, run


async def fetch_passing(case: SimScenario, path: str) -> set[int]:
    """Return the nodes that answer 200."""
    passing = set[int]()
    for node in case.cluster.running:
        server = MetricsEndpoint(node.control, node.disks, node.host, (), tuple)
        if (await server.respond(HttpRequest("GET", path.encode(), "", {}, keep_alive=False))).status == 200:
            passing.add(node.node_file.node)
    return passing


async def fetch_evictable(case: SimScenario) -> set[int]:
    """Apply the rule of Kubernetes: a pod may be evicted if the other ready pods fill the budget."""
    manifest = (ROOT / "packaging" / "kubernetes" / "blockstore.yaml").read_text()
    [path] = re.findall(r"readinessProbe:\s+httpGet: \{ path: (\S+),", manifest)
    [max_unavailable] = map(int, re.findall(r"maxUnavailable: (\d+)", manifest))
    pods, ready = {node.number for node in case.cluster.nodes}, await fetch_passing(case, path)
    return {pod for pod in pods if len(ready - {pod}) >= len(pods) - max_unavailable}


async def store_single_copy(case: SimScenario) -> set[int]:
    """Make exactly one node indispensable, and return the others."""
    bucket = await case.store.create_bucket("once", policy="replicated(1)")
    await bucket.put("key", b"value")
    await case.settled()
    may_stop = {node.node for node in (await case.store.status()).nodes if node.may_stop}
    assert len(may_stop) == 2
    return may_stop


def test_node_with_the_only_copy_cannot_be_evicted() -> None:
    async def script(case: SimScenario) -> None:
        await store_single_copy(case)
        assert await fetch_evictable(case) == set()

    run("replicated(3)", 3, script)


def test_may_stop_answers_for_one_node_and_all_may_stop_for_the_cluster() -> None:
    async def script(case: SimScenario) -> None:
        may_stop = await store_single_copy(case)
        assert await fetch_passing(case, "/may-stop") == may_stop
        assert await fetch_passing(case, "/all-may-stop") == set()

    run("replicated(3)", 3, script)


def test_probes_name_volumes_only_with_the_token() -> None:
    async def script(case: SimScenario) -> None:
        may_stop = await store_single_copy(case)
        (node,) = (node for node in case.cluster.running if node.node_file.node not in may_stop)
        server = MetricsEndpoint(node.control, node.disks, node.host, (), tuple)
        for path, has_token in product((b"/may-stop", b"/all-may-stop"), (False, True)):
            response = await server.respond(HttpRequest("GET", path, "", {}, keep_alive=False), has_token)
            assert (response.status, "once" in str(response.body)) == (503, has_token)

    run("replicated(3)", 3, script)


def test_any_pod_of_a_healthy_cluster_can_be_evicted() -> None:
    async def script(case: SimScenario) -> None:
        await case.settled()
        assert await fetch_evictable(case) == {1, 2, 3}

    run("replicated(3)", 3, script)


def test_no_second_pod_can_be_evicted_until_the_first_is_back() -> None:
    async def script(case: SimScenario) -> None:
        node = case.cluster.node(3)
        case.cluster.kill(node, power=False)
        await trio.sleep(3)
        assert await fetch_evictable(case) <= {3}
        case.cluster.start(node)
        await trio.sleep(3)
        await case.settled()
        assert await fetch_evictable(case) == {1, 2, 3}

    run("replicated(3)", 3, script)
