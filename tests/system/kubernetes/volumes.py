"""Claims of the CSI driver's volumes, and pods that use them at the restricted Pod Security level."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import yaml

from tests.support.paths import ROOT
from tests.system.kubernetes.api import request, wait_until
from tests.system.kubernetes.components import BUSYBOX_IMAGE
from tests.system.kubernetes.kubectl import Pod, apply, kubectl

MANIFESTS = ROOT / "packaging/kubernetes"
DRIVER = "blockstore.csi"
PYTHON = "/opt/blockstore/bin/python"
WORKLOAD = [PYTHON, "-c", Path(__file__).with_name("workload.py").read_text()]
USER, GROUP = 1000, 2000


def read_manifest(path: Path) -> list[dict[str, Any]]:
    return list(yaml.safe_load_all(path.read_text()))


def read_image_name() -> str:
    *_, stateful_set = read_manifest(MANIFESTS / "blockstore.yaml")
    return stateful_set["spec"]["template"]["spec"]["containers"][0]["image"]


def bind_claim(
    name: str,
    handle: str,
    mode: str = "ReadWriteMany",
    size_bytes: int = 2**30,
    attributes: dict[str, str] | None = None,
) -> None:
    """Create a PersistentVolume for the volume ID `handle`, and a claim that is bound to it."""
    common = {"accessModes": [mode], "storageClassName": ""}
    size = {"storage": str(size_bytes)}
    source = {"driver": DRIVER, "volumeHandle": handle, "volumeAttributes": attributes}
    volume = common | {"capacity": size, "csi": source}
    claim = common | {"resources": {"requests": size}, "volumeName": name}
    apply(
        {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name}, "spec": volume},
        {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name}, "spec": claim},
    )


def create_pod(name: str, node: str, claim: str, workload: list[str] | None = None, **mount: object) -> Pod:
    """Create a pod with the claim at /volume. Without arguments for workload.py, it runs an idle busybox."""
    container = {
        "name": "main",
        "image": read_image_name() if workload else BUSYBOX_IMAGE,
        "args": [*WORKLOAD, *workload] if workload else None,
        "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
        "volumeMounts": [{"name": "volume", "mountPath": "/volume", **mount}],
    }
    spec = {
        "nodeSelector": {"kubernetes.io/hostname": node},
        "restartPolicy": "Never",
        "terminationGracePeriodSeconds": 1,
        "securityContext": {
            "runAsNonRoot": True,
            "runAsUser": USER,
            "runAsGroup": USER,
            "fsGroup": GROUP,
            "seccompProfile": {"type": "RuntimeDefault"},
        },
        "containers": [container],
        "volumes": [{"name": "volume", "persistentVolumeClaim": {"claimName": claim}}],
    }
    apply({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec})
    return Pod(name)


def start_pod(name: str, node: str, claim: str, **mount: object) -> Pod:
    pod = create_pod(name, node, claim, **mount)
    pod.wait_until_ready()
    return pod


def delete_pods(*pods: Pod) -> None:
    """Delete the pods, and wait until their volumes are unpublished."""
    kubectl("delete", "pods", *(pod.name for pod in pods))


def shell(pod: Pod, commands: str, text: str = "") -> str:
    # containerd cuts off the input when the output closes, so the last command must not replace the shell.
    return pod.execute("sh", "-ec", f"{commands}; exit", text=text)


class WorkloadPod:
    """A pod that runs workload.py."""

    def __init__(self, name: str, node: str, claim: str, *arguments: str) -> None:
        self.pod = create_pod(name, node, claim, list(arguments))

    def fetch_phase(self) -> str:
        phase = self.pod.fetch()["status"]["phase"]
        assert phase != "Failed", f"{self.pod.name} has failed."
        return phase

    def fetch_rounds(self) -> int:
        if self.fetch_phase() == "Pending":
            return 0
        status, line = request("GET", f"{self.pod.path}/log?tailLines=1")
        assert status == 200, line
        assert not line or line.strip().isdigit(), f"{self.pod.name} printed {line!r}."
        return int(line or 0)

    def wait_for_progress(self) -> None:
        target = self.fetch_rounds() + 3
        wait_until(lambda: self.fetch_rounds() >= target, f"{self.pod.name} makes progress")

    def wait_for_success(self) -> None:
        wait_until(lambda: self.fetch_phase() == "Succeeded", f"{self.pod.name} has succeeded")

    def finish(self) -> int:
        """Let the workload close its files, and return its number of rounds."""
        # The container may exit before this command does, so only the pod's phase counts.
        self.pod.attempt(PYTHON, "-c", "import os, signal; os.kill(1, signal.SIGUSR1)")
        self.wait_for_success()
        return self.fetch_rounds()
