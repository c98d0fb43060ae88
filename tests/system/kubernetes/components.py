"""Configure and run etcd, the control plane and the nodes, as PID 1 of the cluster's namespaces.

The working directory is the cluster's directory. Each node has a mount namespace with its own /run,
/var/lib and /var/log, and all pods share one bridge. There is no service proxy, and there are no control
groups, so resource limits have no effect.
"""

from __future__ import annotations

import hashlib
import io
import json
import os
import subprocess
import tarfile
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from tests.support.bare_debian import run
from tests.system.kubernetes.api import API_PORT, HOST, TOKEN, WAIT_SECONDS, request, wait_until
from tests.system.kubernetes.name_server import DOMAIN

NODES = ("node-1", "node-2", "node-3")
BUSYBOX_IMAGE = "registry.invalid/busybox:1"
"""Also serves as the pause image."""

NODE_SCRIPT = """
mkdir -p $1/lib/kubelet $1/log
mount -t tmpfs tmpfs /run
mount --bind $1/lib /var/lib
mount --bind $1/log /var/log
mount --make-rshared /
exec containerd --config $1/containerd.toml
"""
CONTAINERD_SETTINGS = """
version = 2
grpc = {{ address = "{socket}" }}
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{pause_image}"
disable_cgroup = true
disable_apparmor = true
disable_hugetlb_controller = true
restrict_oom_score_adj = true
cni = {{ bin_dir = "{work}/bin", conf_dir = "{work}/{node}/cni" }}
[plugins."io.containerd.internal.v1.opt"]
path = "/run/opt"
"""
KUBELET_SETTINGS = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
    "authorization": {"mode": "AlwaysAllow"},
    "clusterDNS": [HOST],
    "clusterDomain": DOMAIN,
    "resolvConf": "",
    "healthzPort": 0,
    "volumePluginDir": "/run/flex",
    "syncFrequency": "10s",  # the time until a running pod sees a new secret
    # An unprivileged kubelet cannot manage the machine's resources.
    "featureGates": {"KubeletInUserNamespace": True},
    "cgroupsPerQOS": False,
    "enforceNodeAllocatable": [],
    "failCgroupV1": False,
    "failSwapOn": False,
    "makeIPTablesUtilChains": False,
    "oomScoreAdj": 0,
    # Other users of the machine's disk and memory must not cause evictions.
    "evictionHard": {"memory.available": "1Mi"},
    "imageGCHighThresholdPercent": 100,
    "localStorageCapacityIsolation": False,
}


class Components:
    def __init__(self) -> None:
        self._processes: dict[str, subprocess.Popen[bytes]] = {}

    def start_all(self) -> None:
        run("mount", "-t", "tmpfs", "tmpfs", "/run")
        # Without a fixed address, a bridge changes its address as pods come and go.
        network = f"""link set lo up
            link add pods address 02:00:00:00:00:01 up type bridge
            address add {HOST}/16 dev pods"""
        run("ip", "-batch", "-", text=network)
        write_busybox_image(Path("busybox.tar"))
        for number, node in enumerate(NODES, 1):
            self._start_containerd(number, node)
        self._start_api_server()
        for node in NODES:
            self._import_images(node)
        self._wait(is_api_server_ready, "the API server is ready")
        self._start_controllers()
        for number, node in enumerate(NODES, 1):
            self._start_kubelet(number, node)

    def wait_for_exit(self) -> str:
        """Reap orphans, as PID 1 must, until a component exits. Return that component's name."""
        names = {process.pid: name for name, process in self._processes.items()}
        while (pid := os.wait()[0]) not in names:
            pass
        return names[pid]

    def _start(self, name: str, *command: str) -> None:
        with open(f"logs/{name}.log", "w") as log:
            self._processes[name] = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )

    def _wait(self, condition: Callable[[], bool], description: str) -> None:
        def probe() -> bool:
            for name, process in self._processes.items():
                assert process.poll() is None, f"{name} exited with {process.returncode}"
            return condition()

        wait_until(probe, description)

    def _start_api_server(self) -> None:
        run("openssl", "ecparam", "-name", "prime256v1", "-genkey", "-noout", "-out", "accounts.key")
        Path("tokens.csv").write_text(f"{TOKEN},admin,admin,system:masters\n")
        server = {"server": f"https://{HOST}:{API_PORT}", "insecure-skip-tls-verify": True}
        kubeconfig = {
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": "test",
            "users": [{"name": "admin", "user": {"token": TOKEN}}],
            "clusters": [{"name": "test", "cluster": server}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
        }
        Path("kubeconfig").write_text(json.dumps(kubeconfig))
        self._start("etcd", "etcd", "--data-dir=/run/etcd")
        self._start(
            "kube-apiserver",
            "kube-apiserver",
            "--etcd-servers=http://127.0.0.1:2379",
            f"--advertise-address={HOST}",
            f"--secure-port={API_PORT}",
            "--cert-dir=certificates",
            "--token-auth-file=tokens.csv",
            "--authorization-mode=RBAC",
            "--allow-privileged",
            "--service-cluster-ip-range=10.96.0.0/24",
            "--service-account-key-file=accounts.key",
            "--service-account-signing-key-file=accounts.key",
            "--service-account-issuer=test",
            "--kubelet-preferred-address-types=InternalIP",
        )

    def _start_controllers(self) -> None:
        options = ("--kubeconfig=kubeconfig", "--leader-elect=false", "--secure-port=0")
        self._start("kube-scheduler", "kube-scheduler", *options)
        self._start(
            "kube-controller-manager",
            "kube-controller-manager",
            *options,
            "--service-account-private-key-file=accounts.key",
            "--root-ca-file=certificates/apiserver.crt",
            "--flex-volume-plugin-dir=/run/flex",
            "--node-monitor-grace-period=5m",  # a node on a busy machine must not count as failed
        )

    def _start_containerd(self, number: int, node: str) -> None:
        Path(node, "cni").mkdir(parents=True)
        addresses = {
            "subnet": "10.88.0.0/16",
            "rangeStart": f"10.88.{number}.2",
            "rangeEnd": f"10.88.{number}.250",
        }
        bridge = {"type": "bridge", "bridge": "pods", "ipam": {"type": "host-local", "ranges": [[addresses]]}}
        network = {"cniVersion": "1.0.0", "name": "pods", "plugins": [bridge]}
        Path(node, "cni", "pods.conflist").write_text(json.dumps(network))
        work = Path.cwd()
        settings = CONTAINERD_SETTINGS.format(
            pause_image=BUSYBOX_IMAGE, work=work, node=node, socket=containerd_socket(work, node)
        )
        Path(node, "containerd.toml").write_text(settings)
        self._start(f"{node}-containerd", "unshare", "--mount", "sh", "-ec", NODE_SCRIPT, "sh", node)

    def _on_node(self, node: str, *command: str) -> list[str]:
        return [
            "nsenter",
            "--mount",
            "--wd",
            f"--target={self._processes[f'{node}-containerd'].pid}",
            *command,
        ]

    def _import_images(self, node: str) -> None:
        socket = containerd_socket(Path.cwd(), node)
        self._wait(socket.exists, f"containerd runs on {node}")
        for archive in ("busybox.tar", "image.tar"):
            command = self._on_node(
                node, "ctr", f"--address={socket}", "-n", "k8s.io", "images", "import", archive
            )
            subprocess.run(command, stdout=subprocess.DEVNULL, check=True, timeout=WAIT_SECONDS)

    def _start_kubelet(self, number: int, node: str) -> None:
        Path(node, "kubelet.json").write_text(json.dumps(KUBELET_SETTINGS | {"port": 10250 + number}))
        command = self._on_node(
            node,
            *("sh", "-c", 'while "$@"; do :; done', "sh"),  # restarts it only after a clean exit
            "kubelet",
            f"--lock-file={kubelet_lock(Path.cwd(), node)}",
            "--exit-on-lock-contention",
            f"--config={node}/kubelet.json",
            "--kubeconfig=kubeconfig",
            f"--container-runtime-endpoint=unix://{containerd_socket(Path.cwd(), node)}",
            f"--hostname-override={node}",
            f"--node-ip={HOST}",
            "--housekeeping-interval=1m",  # saves CPU time
        )
        self._start(f"{node}-kubelet", *command)


def containerd_socket(work: Path, node: str) -> Path:
    return work / node / "containerd.sock"


def kubelet_lock(work: Path, node: str) -> Path:
    """Return the file whose opening restarts the node's kubelet."""
    return work / node / "kubelet.lock"


def is_api_server_ready() -> bool:
    with suppress(OSError):
        return request("GET", "/readyz")[0] == 200
    return False


def write_busybox_image(archive: Path) -> None:
    """Write an image with only busybox, in the format of `docker save`."""
    layer = io.BytesIO()
    with tarfile.open(fileobj=layer, mode="w") as tar:
        add_file(tar, "bin/busybox", Path("bin/busybox").read_bytes())
        for name in sorted(set(run("busybox", "--list").split()) - {"busybox"}):
            link = tarfile.TarInfo(f"bin/{name}")
            link.type, link.linkname = tarfile.SYMTYPE, "busybox"
            tar.addfile(link)
    config = {
        "architecture": run("dpkg", "--print-architecture").strip(),
        "os": "linux",
        "config": {"Env": ["PATH=/bin"], "Cmd": ["sleep", "inf"]},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer.getvalue()).hexdigest()}"]},
    }
    manifest = [{"Config": "config.json", "RepoTags": [BUSYBOX_IMAGE], "Layers": ["layer.tar"]}]
    with tarfile.open(archive, "w") as tar:
        add_file(tar, "layer.tar", layer.getvalue())
        add_file(tar, "config.json", json.dumps(config).encode())
        add_file(tar, "manifest.json", json.dumps(manifest).encode())


def add_file(tar: tarfile.TarFile, name: str, content: bytes) -> None:
    member = tarfile.TarInfo(name)
    member.size, member.mode = len(content), 0o755
    tar.addfile(member, io.BytesIO(content))
