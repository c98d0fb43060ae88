"""Checks of the CSI controller's pod. The test makes the calls of the sidecars, whose images it lacks."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any

from tests.system.kubernetes.api import fetch, wait_until
from tests.system.kubernetes.components import NODES
from tests.system.kubernetes.csi_checks import (
    GUIDE,
    NAMESPACE,
    fetch_driver_pods,
    wait_until_nothing_is_mounted,
)
from tests.system.kubernetes.kubectl import Pod, find_commands, kubectl, run_commands
from tests.system.kubernetes.store_checks import blockstore
from tests.system.kubernetes.volumes import PYTHON, bind_claim, delete_pods, shell, start_pod

SIDECAR = [PYTHON, "-c", Path(__file__).with_name("sidecar.py").read_text()]
ACCESS_MODES = {"ReadOnlyMany": 3, "ReadWriteMany": 5, "ReadWriteOncePod": 6}
MIB = 2**20
SIZE_BYTES = 96 * MIB
DATA = os.urandom(500_000).hex()


def fetch_trees() -> set[str]:
    return {tree["name"] for tree in json.loads(blockstore("fs", "list", "--json"))["trees"]}


def fetch_size(pod: Pod) -> int:
    """Return the volume's size in bytes, according to `df`."""
    return int(shell(pod, "df -Pk /volume").splitlines()[-1].split()[1]) * 1024


def write_zeros(name: str, size_bytes: int) -> tuple[str, ...]:
    return "dd", "if=/dev/zero", f"of=/volume/{name}", f"bs={MIB}", f"count={size_bytes // MIB}", "conv=fsync"


class ClaimChecks:
    def __init__(self, work: Path) -> None:
        self.work, self.folder = work, work / "administrator"
        self.volumes: dict[str, str] = {}

    def check_the_documented_commands_start_the_controller(self):
        def find_running_controller() -> Any:
            for pod in fetch_driver_pods("blockstore-csi-controller"):
                for container in pod["status"].get("containerStatuses", []):
                    if container["name"] == "controller" and container["ready"]:
                        return pod
            return None

        run_commands(find_commands(GUIDE, "kubernetes/csi-controller.yaml"), self.folder)
        pod = wait_until(find_running_controller, "the controller runs")
        self.controller = Pod(pod["metadata"]["name"], NAMESPACE, "controller")
        (self.socket,) = {
            argument.partition("=")[2]
            for container in pod["spec"]["containers"]
            for argument in container["args"]
            if argument.startswith("--csi-address=")
        }
        self.storage_class = fetch("/apis/storage.k8s.io/v1/storageclasses/blockstore")
        assert self.call("GET_PLUGIN_INFO")["name"] == self.storage_class["provisioner"]

    def check_a_pod_sees_the_size_of_its_claim(self):
        self.earlier_trees = fetch_trees()
        self.provision("results")
        self.pod = start_pod("results", NODES[0], "results")
        assert fetch_size(self.pod) == SIZE_BYTES
        shell(self.pod, "cat >/volume/file", DATA)

    def check_a_snapshot_is_restored_as_a_clone_and_as_a_data_set(self):
        response = self.call("CREATE_SNAPSHOT", source_volume_id=self.volumes["results"], name="snapshot-1")
        assert response["snapshot"]["ready_to_use"]
        self.snapshot = {"snapshot_id": response["snapshot"]["snapshot_id"]}
        shell(self.pod, "echo changed >/volume/file")
        self.provision("restored", "ReadWriteOncePod", {"snapshot": self.snapshot})
        self.provision("data-set", "ReadOnlyMany", {"snapshot": self.snapshot})
        self.restored = start_pod("restored", NODES[1], "restored")
        self.data_set = start_pod("data-set", NODES[2], "data-set")
        assert shell(self.restored, "cat /volume/file; echo restored >/volume/file") == DATA
        assert fetch_size(self.restored) == SIZE_BYTES
        assert shell(self.data_set, "cat /volume/file") == DATA
        assert shell(self.pod, "cat /volume/file") == "changed\n"

    def check_a_claim_is_cloned(self):
        self.provision("cloned", source={"volume": {"volume_id": self.volumes["results"]}})
        self.cloned = start_pod("cloned", NODES[0], "cloned")
        assert shell(self.cloned, "cat /volume/file") == "changed\n"

    def check_writes_beyond_the_size_fail(self):
        self.pod.execute(*write_zeros("fits", SIZE_BYTES - 8 * MIB))
        assert "No space left on device" in self.pod.attempt(*write_zeros("excess", 16 * MIB)).stderr

    def check_a_running_pod_uses_its_expanded_claim(self):
        size = {"required_bytes": 2 * SIZE_BYTES}
        response = self.call(
            "CONTROLLER_EXPAND_VOLUME", volume_id=self.volumes["results"], capacity_range=size
        )
        assert response == {"capacity_bytes": 2 * SIZE_BYTES, "node_expansion_required": False}
        wait_until(lambda: fetch_size(self.pod) == 2 * SIZE_BYTES, "df shows the new size")
        self.pod.execute(*write_zeros("excess", 16 * MIB))

    def check_a_snapshot_outlives_its_claim(self):
        self.delete(self.pod)
        self.delete(self.data_set)
        self.provision("late", source={"snapshot": self.snapshot})
        self.late = start_pod("late", NODES[2], "late")
        assert shell(self.late, "cat /volume/file") == DATA

    def check_nothing_is_left_after_all_claims_and_snapshots_are_deleted(self):
        self.call("DELETE_SNAPSHOT", **self.snapshot)
        assert shell(self.restored, "cat /volume/file") == "restored\n"
        for pod in (self.restored, self.cloned, self.late):
            self.delete(pod)
        wait_until_nothing_is_mounted(self.work)
        assert fetch_trees() == self.earlier_trees

    def call(self, name: str, /, **fields: object) -> Any:
        return json.loads(self.controller.execute(*SIDECAR, self.socket, name, json.dumps(fields)))

    def provision(self, claim: str, mode: str = "ReadWriteMany", source: object = None) -> None:
        volume = self.call(
            "CREATE_VOLUME",
            name=f"pvc-{claim}",
            capacity_range={"required_bytes": SIZE_BYTES},
            volume_capabilities=[{"mount": {}, "access_mode": {"value": ACCESS_MODES[mode]}}],
            parameters=self.storage_class.get("parameters", {}),
            volume_content_source=source,
        )["volume"]
        self.volumes[claim] = volume["volume_id"]
        # external-provisioner adds this attribute to every volume.
        attributes = {"storage.kubernetes.io/csiProvisionerIdentity": "1-1-blockstore.csi"}
        size_bytes = volume["capacity_bytes"] or SIZE_BYTES
        bind_claim(claim, volume["volume_id"], mode, size_bytes, volume["volume_context"] | attributes)

    def delete(self, pod: Pod) -> None:
        """Delete a pod, and the claim and the volume of the same name."""
        delete_pods(pod)
        kubectl("delete", f"pvc/{pod.name}", f"pv/{pod.name}")
        self.call("DELETE_VOLUME", volume_id=self.volumes.pop(pod.name))
