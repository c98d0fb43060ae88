"""Checks of packaging/kubernetes/blockstore.yaml, with the commands of docs/operating/containers.md."""

from __future__ import annotations

import http.client
import json
import os
from contextlib import closing
from http import HTTPStatus
from pathlib import Path

from tests.support.paths import ROOT
from tests.system.kubernetes.api import fetch, wait_until
from tests.system.kubernetes.components import NODES
from tests.system.kubernetes.kubectl import Pod, apply, find_commands, kubectl, run_commands
from tests.system.kubernetes.sandbox import ROOT_ID

PAGE = ROOT / "docs/operating/containers.md"
STORE_PODS = [Pod(f"blockstore-{number}") for number in range(3)]
METRICS_PORT = 7442
DATA = os.urandom(500_000).hex()


def blockstore(*arguments: str, text: str = "") -> str:
    """Run a command with the admin credential, which only the first pod has."""
    return STORE_PODS[0].execute("blockstore", *arguments, text=text)


def wait_for_budget(healthy_pods: int) -> None:
    path = "/apis/policy/v1/namespaces/default/poddisruptionbudgets/blockstore"
    wait_until(
        lambda: fetch(path)["status"]["currentHealthy"] == healthy_pods,
        f"the disruption budget counts {healthy_pods} healthy pods",
    )


def wait_until_store_is_ready() -> None:
    wait_until(lambda: all(pod.is_ready() for pod in STORE_PODS), "all pods of the store are ready")
    wait_for_budget(3)


def may_stop(pod: Pod) -> bool:
    address = pod.fetch()["status"]["podIP"]
    with closing(http.client.HTTPConnection(address, METRICS_PORT, timeout=60)) as connection:
        connection.request("GET", "/may-stop")
        return connection.getresponse().status == HTTPStatus.OK


def fetch_addresses() -> set[str]:
    return {pod.fetch()["status"]["podIP"] for pod in STORE_PODS}


def local_volume(node: str) -> dict[str, object]:
    on_node = {"key": "kubernetes.io/hostname", "operator": "In", "values": [node]}
    return {
        "apiVersion": "v1",
        "kind": "PersistentVolume",
        "metadata": {"name": f"disk-of-{node}"},
        "spec": {
            "capacity": {"storage": "100Gi"},
            "accessModes": ["ReadWriteOnce"],
            "local": {"path": "/var/lib/disk"},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [on_node]}]}},
        },
    }


class InstallationChecks:
    """The other scenarios use the store that this one installs."""

    def __init__(self, work: Path) -> None:
        self.work = work

    def check_the_documented_commands_install_a_store_at_the_restricted_level(self):
        levels = (f"pod-security.kubernetes.io/{mode}=restricted" for mode in ("enforce", "warn"))
        kubectl("label", "namespace", "default", *levels)
        for node in NODES:
            (disk := self.work / node / "lib/disk").mkdir()
            os.chown(disk, ROOT_ID, ROOT_ID)
        apply(*map(local_volume, NODES))
        (folder := self.work / "administrator").mkdir()
        (folder / "packaging").symlink_to(ROOT / "packaging")
        run_commands(find_commands(PAGE, "kubectl apply"), folder)
        nodes = json.loads(blockstore("node", "list", "--json"))["nodes"]
        assert [node["live"] for node in nodes] == [True] * 3
        assert {pod.fetch()["spec"]["nodeName"] for pod in STORE_PODS} == set(NODES)


class EvictionChecks:
    def __init__(self, work: Path) -> None:
        self.drained_node = ""

    def check_a_node_of_a_healthy_store_can_be_drained(self):
        blockstore("bucket", "create", "documents", "--policy", "replicated(3)")
        blockstore("put", "-", "documents:before", text=DATA)
        wait_until_store_is_ready()
        self.drained_node = STORE_PODS[2].fetch()["spec"]["nodeName"]
        kubectl("drain", self.drained_node, "--ignore-daemonsets", "--delete-emptydir-data")

    def check_no_second_pod_can_be_evicted_and_the_store_serves(self):
        for pod in STORE_PODS[:2]:
            assert pod.evict() == HTTPStatus.TOO_MANY_REQUESTS
        wait_for_budget(0)
        for pod in STORE_PODS[:2]:
            assert pod.evict() == HTTPStatus.TOO_MANY_REQUESTS
        assert blockstore("cat", "documents:before") == DATA

    def check_the_evicted_pod_returns(self):
        kubectl("uncordon", self.drained_node)
        wait_until_store_is_ready()

    def check_the_only_node_that_must_not_stop_cannot_be_evicted(self):
        blockstore("bucket", "create", "single-copy", "--policy", "replicated(1)")
        blockstore("put", "-", "single-copy:object", text="data")
        wait_until(lambda: sum(map(may_stop, STORE_PODS)) == 2, "exactly one node must not stop")
        wait_for_budget(0)
        for pod in STORE_PODS:
            assert pod.evict() == HTTPStatus.TOO_MANY_REQUESTS

    def check_evictions_resume_when_all_data_is_redundant(self):
        blockstore("bucket", "delete", "single-copy", "--yes")
        wait_until_store_is_ready()
        assert STORE_PODS[1].evict() == HTTPStatus.CREATED
        wait_until_store_is_ready()

    def check_the_store_survives_new_addresses_for_all_pods(self):
        old_addresses = fetch_addresses()
        kubectl("delete", "pods", "--selector=app=blockstore")
        wait_until_store_is_ready()
        assert not old_addresses & fetch_addresses()
        assert blockstore("cat", "documents:before") == DATA
