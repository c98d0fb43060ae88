"""Checks of the CSI driver's manifests with static volumes, following docs/guides/kubernetes.md."""

from __future__ import annotations

import json
import os
from http import HTTPStatus
from pathlib import Path
from typing import Any

from tests.support.paths import ROOT
from tests.system.kubernetes.api import fetch, has_condition, wait_until
from tests.system.kubernetes.components import NODES, containerd_socket, kubelet_lock
from tests.system.kubernetes.kubectl import Pod, attempt, find_commands, kubectl, output_of, run_commands
from tests.system.kubernetes.store_checks import STORE_PODS, blockstore, wait_until_store_is_ready
from tests.system.kubernetes.volumes import (
    DRIVER,
    GROUP,
    MANIFESTS,
    USER,
    WORKLOAD,
    WorkloadPod,
    bind_claim,
    create_pod,
    delete_pods,
    read_manifest,
    shell,
    start_pod,
)

GUIDE = ROOT / "docs/guides/kubernetes.md"
NAMESPACE = "blockstore-csi"
PLUGIN, MOUNTER = "blockstore-csi-node", "blockstore-csi-mounter"
MOUNT_STATES = "node-*/lib/blockstore-csi/mounts/*"
DATA = os.urandom(500_000).hex()


def fetch_driver_pods(app: str) -> list[Any]:
    return fetch(f"/api/v1/namespaces/{NAMESPACE}/pods?labelSelector=app%3D{app}")["items"]


def wait_for_daemon_set(app: str) -> None:
    wait_until(
        lambda: sum(has_condition(pod, "Ready") for pod in fetch_driver_pods(app)) == len(NODES),
        f"{app} is ready on all nodes",
    )


def wait_until_nothing_is_mounted(work: Path) -> None:
    wait_until(
        lambda: not any(fetch_mounts(pod) for pod in fetch_driver_pods(PLUGIN)), "all volumes are unmounted"
    )
    wait_until(lambda: not any(work.glob(MOUNT_STATES)), "the mounters have deleted the state of all mounts")


def fetch_mounts(plugin: Any) -> list[str]:
    program = "print(open('/proc/self/mounts').read())"
    mounts = Pod(plugin["metadata"]["name"], NAMESPACE).execute("python3", "-c", program)
    return [line for line in mounts.splitlines() if " fuse" in line]


class DriverInstallationChecks:
    """The later scenarios use the driver that this one installs."""

    def __init__(self, work: Path) -> None:
        self.folder = work / "administrator"

    def check_the_documented_commands_register_the_driver_on_all_nodes(self):
        run_commands(find_commands(GUIDE, "kubernetes/csi.yaml"), self.folder)
        for app in (PLUGIN, MOUNTER):
            wait_for_daemon_set(app)
        for node in NODES:
            path = f"/apis/storage.k8s.io/v1/csinodes/{node}"
            (driver,) = wait_until(lambda path=path: fetch(path)["spec"]["drivers"], f"{node} has a driver")
            assert (driver["name"], driver["nodeID"]) == (DRIVER, node)

    def check_the_api_server_accepts_all_manifests(self):
        for path in sorted(MANIFESTS.rglob("*.yaml")):
            # The cluster lacks the custom resource definitions of snapshots.
            groups = {resource["apiVersion"].partition("/")[0] for resource in read_manifest(path)}
            if groups != {"snapshot.storage.k8s.io"}:
                kubectl("apply", "--dry-run=server", "--validate=strict", "--warnings-as-errors", "-f", path)


class SharingChecks:
    def __init__(self, work: Path) -> None:
        self.work, self.folder = work, work / "administrator"

    def check_the_example_training_job_completes(self):
        run_commands(find_commands(GUIDE, "examples/training-job.yaml"), self.folder)
        checkpoints = [json.loads(blockstore("fs", "cat", f"checkpoints:/worker-{n}.json")) for n in range(2)]
        sample = blockstore("fs", "cat", "images@v1:/sample.txt")
        assert checkpoints == [{"epoch": 3, "bytes": 3 * len(sample)}, {"epoch": 3, "bytes": 0}]

    def check_a_pod_that_is_not_root_writes(self):
        blockstore("fs", "create", "shared")
        bind_claim("shared", "shared")
        self.first = start_pod("first", NODES[0], "shared")
        shell(self.first, "mkdir /volume/folder; cat >/volume/folder/file", DATA)
        assert shell(self.first, "stat -c %u:%g /volume/folder/file").strip() == f"{USER}:{GROUP}"
        assert blockstore("fs", "cat", "shared:/folder/file") == DATA

    def check_pods_on_two_nodes_share_the_tree(self):
        self.second = start_pod("second", NODES[1], "shared")
        assert shell(self.second, "cat /volume/folder/file") == DATA
        shell(self.second, "cat >/volume/reply", DATA[::-1])
        wait_until(lambda: "reply" in shell(self.first, "ls /volume"), "the first pod sees the new file")
        assert shell(self.first, "cat /volume/reply") == DATA[::-1]

    def check_a_third_node_reads_a_snapshot(self):
        blockstore("fs", "snapshot", "create", "shared@v1")
        shell(self.first, "echo changed >/volume/folder/file; rm /volume/reply")
        bind_claim("version-1", "shared@v1", "ReadOnlyMany")
        self.third = start_pod("third", NODES[2], "version-1")
        assert shell(self.third, "cat /volume/folder/file /volume/reply") == DATA + DATA[::-1]
        assert "Read-only file system" in self.third.attempt("touch", "/volume/new").stderr

    def check_a_read_only_subdirectory_beside_a_writer(self):
        pod = start_pod("subdirectory", NODES[0], "shared", subPath="folder", readOnly=True)
        assert shell(pod, "cat /volume/file") == "changed\n"
        assert "Read-only file system" in pod.attempt("touch", "/volume/new").stderr
        delete_pods(pod)
        shell(self.first, "touch /volume/folder/new")

    def check_a_missing_tree_is_named_in_the_events_of_its_pod(self):
        bind_claim("mistake", "no-such-tree")
        pod = create_pod("mistake", NODES[0], "mistake")
        path = "/api/v1/namespaces/default/events?fieldSelector=involvedObject.name%3Dmistake"
        wait_until(
            lambda: any("no-such-tree" in event["message"] for event in fetch(path)["items"]),
            "an event names the tree",
        )
        assert pod.fetch()["status"]["phase"] == "Pending"
        delete_pods(pod)

    def check_volumes_are_unmounted_after_their_last_pod(self):
        assert all(map(fetch_mounts, fetch_driver_pods(PLUGIN)))
        assert any(self.work.glob(MOUNT_STATES))
        delete_pods(self.first, self.second, self.third)
        wait_until_nothing_is_mounted(self.work)

    def check_a_node_with_a_volume_and_a_pod_of_the_store_can_be_drained(self):
        node = STORE_PODS[1].fetch()["spec"]["nodeName"]
        shell(start_pod("drained", node, "shared"), "cat >/volume/drained", DATA)
        wait_until_store_is_ready()
        kubectl("drain", node, "--ignore-daemonsets", "--delete-emptydir-data", "--force")
        wait_until_nothing_is_mounted(self.work)
        kubectl("uncordon", node)
        wait_until_store_is_ready()
        assert blockstore("fs", "cat", "shared:/drained") == DATA


class RestartChecks:
    def __init__(self, work: Path) -> None:
        self.work = work

    def check_readers_and_writers_start(self):
        blockstore("fs", "create", "busy")
        bind_claim("busy", "busy")
        creator = WorkloadPod("creator", NODES[0], "busy", "create", "/volume/input")
        creator.wait_for_success()
        blockstore("fs", "snapshot", "create", "busy@v1")
        bind_claim("busy-version-1", "busy@v1", "ReadOnlyMany")
        self.writers = [
            WorkloadPod(f"writer-on-{node}", node, "busy", "write", f"/volume/writer-on-{node}")
            for node in NODES[:2]
        ]
        self.readers = [
            WorkloadPod("reader", NODES[0], "busy", "read", "/volume/input"),
            WorkloadPod("snapshot-reader", NODES[2], "busy-version-1", "read", "/volume/input"),
        ]
        self.wait_for_progress()

    def check_they_see_no_error_when_plugins_and_mounters_are_deleted_twice(self):
        for app in (PLUGIN, MOUNTER, PLUGIN, MOUNTER):
            kubectl("delete", "pods", f"--namespace={NAMESPACE}", f"--selector=app={app}")
            wait_for_daemon_set(app)
            self.wait_for_progress()

    def check_they_see_no_error_when_both_are_deleted_together(self):
        kubectl("delete", "pods", f"--namespace={NAMESPACE}", f"--selector=app in ({PLUGIN}, {MOUNTER})")
        for app in (PLUGIN, MOUNTER):
            wait_for_daemon_set(app)
        self.wait_for_progress()

    def check_they_see_no_error_when_a_pod_of_the_store_is_evicted(self):
        wait_until_store_is_ready()
        assert STORE_PODS[0].evict() == HTTPStatus.CREATED
        wait_until_store_is_ready()
        self.wait_for_progress()

    def check_they_see_no_error_when_the_kubelet_restarts(self):
        log = self.work / f"logs/{NODES[0]}-kubelet.log"
        kubelet_lock(self.work, NODES[0]).read_bytes()
        wait_until(lambda: log.read_bytes().count(b"Started kubelet") == 2, "the kubelet has restarted")
        delete_pods(start_pod("newcomer", NODES[0], "busy"))
        self.wait_for_progress()

    def check_the_store_has_every_byte_that_was_written(self):
        for writer in self.writers:
            rounds, name = writer.finish(), writer.pod.name
            blockstore("fs", "cp", f"busy:/{name}", f"/tmp/{name}")
            STORE_PODS[0].execute(*WORKLOAD, "verify", f"/tmp/{name}", str(rounds))
        self.writers = []

    def check_readers_survive_a_killed_mounter_and_a_killed_plugin(self):
        for app in (MOUNTER, PLUGIN):
            self.kill(app)
            self.wait_for_progress()
        for reader in self.readers:
            reader.finish()

    def check_recreated_pods_work_after_plugin_and_mounter_died_together(self):
        pods = [start_pod(name, NODES[0], "busy") for name in ("one", "two")]
        shell(pods[0], "cat >/volume/before", DATA)
        self.kill(MOUNTER, PLUGIN)
        assert "not connected" in pods[0].attempt("touch", "/volume/lost").stderr
        for pod in pods:  # The other pod keeps the kubelet from staging the volume again.
            delete_pods(pod)
            start_pod(pod.name, NODES[0], "busy")
            assert shell(pod, f"tee /volume/{pod.name} </volume/before") == DATA
            assert blockstore("fs", "cat", f"busy:/{pod.name}") == DATA
        delete_pods(*pods)
        wait_until_nothing_is_mounted(self.work)

    def wait_for_progress(self) -> None:
        for workload in self.writers + self.readers:
            workload.wait_for_progress()

    def kill(self, *apps: str) -> None:
        """Kill the containers on the first node, and wait until the kubelet has restarted them."""

        def fetch_container(app: str) -> Any:
            (pod,) = (pod for pod in fetch_driver_pods(app) if pod["spec"]["nodeName"] == NODES[0])
            return pod["status"]["containerStatuses"][0]

        def has_restarted(app: str) -> bool:
            container = fetch_container(app)
            return container["ready"] and container["containerID"] != killed[app]

        killed = {app: fetch_container(app)["containerID"] for app in apps}
        ctr = ("ctr", f"--address={containerd_socket(self.work, NODES[0])}", "--namespace=k8s.io")
        for container_id in killed.values():
            output_of(
                attempt(*ctr, "task", "kill", "--signal=KILL", container_id.removeprefix("containerd://"))
            )
        wait_until(lambda: all(map(has_restarted, apps)), "the killed containers have restarted")
