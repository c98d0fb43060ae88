"""Find the programs of a Kubernetes cluster, and download those that are missing.

Downloads are only unpacked. Installing Debian's containerd would start it as a service of the machine.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
from pathlib import Path

from tests.support.bare_debian import install
from tests.support.paths import ROOT

DOWNLOADS = ROOT / ".venv-kubernetes"
DOWNLOAD_SECONDS = 900
CONDA_PACKAGES = {
    "etcd=3.4": ["etcd"],
    "kubernetes-server=1.34": ["kube-apiserver", "kube-controller-manager", "kube-scheduler"],
    "kubernetes-node=1.34": ["kubelet"],
    "kubernetes-client=1.34": ["kubectl"],
}
DEBIAN_PACKAGES = {
    "containerd": ["containerd", "containerd-shim-runc-v2", "ctr"],
    "runc": ["runc"],
}
CNI_PLUGINS = ["bridge", "host-local", "loopback"]


def provide_programs() -> dict[str, Path]:
    """Return the path of each program by name. Programs on the PATH take precedence over downloads."""
    if not (shutil.which("ip") and shutil.which("openssl")):
        install(iproute2="ip", openssl="openssl")
    programs: dict[str, Path] = {}
    for package, names in CONDA_PACKAGES.items():
        programs |= _provide(names, os.environ["PATH"], ["bin"], package)
    for package, names in DEBIAN_PACKAGES.items():
        programs |= _provide(names, os.environ["PATH"], ["usr/bin", "usr/sbin"], package)
    programs |= _provide(CNI_PLUGINS, "/usr/lib/cni", ["usr/lib/cni"], "containernetworking-plugins")
    # A busybox on the PATH may need shared libraries, which the pause image lacks.
    return programs | _provide(["busybox"], "", ["bin", "usr/bin"], "busybox-static")


def _provide(names: list[str], search_path: str, folders: list[str], package: str) -> dict[str, Path]:
    target = DOWNLOADS / package.replace("=", "-")

    def find(name: str) -> str | None:
        downloaded = os.pathsep.join(str(target / folder) for folder in folders)
        return shutil.which(name, path=search_path) or shutil.which(name, path=downloaded)

    if not all(map(find, names)):
        print(f"== downloading {package} into {DOWNLOADS.name}", flush=True)
        DOWNLOADS.mkdir(exist_ok=True)
        shutil.rmtree(target, ignore_errors=True)
        with tempfile.TemporaryDirectory(dir=DOWNLOADS) as work:
            unpack = _unpack_from_conda_forge if package in CONDA_PACKAGES else _unpack_from_debian
            unpack(package, Path(work, "unpacked"))
            Path(work, "unpacked").rename(target)  # an interrupted download leaves no partial programs
    return {name: Path(find(name)).resolve() for name in names}


def _unpack_from_conda_forge(package: str, target: Path) -> None:
    if not shutil.which("micromamba"):
        raise SystemExit(
            f"{', '.join(CONDA_PACKAGES[package])} must be on the PATH. "
            "Alternatively, install micromamba, and the test downloads them from conda-forge."
        )
    command = ["micromamba", "create", "--quiet", "--yes", "--prefix", target]
    channel = ["--override-channels", "--channel", "conda-forge"]
    subprocess.run([*command, *channel, package], check=True, timeout=DOWNLOAD_SECONDS)


def _unpack_from_debian(package: str, target: Path) -> None:
    download = ["apt-get", "-qq", "-o", "APT::Sandbox::User=root", "download", package]
    if subprocess.run(download, cwd=target.parent, timeout=DOWNLOAD_SECONDS).returncode:
        subprocess.run(["apt-get", "-qq", "update"], check=True, timeout=DOWNLOAD_SECONDS)
        subprocess.run(download, cwd=target.parent, check=True, timeout=DOWNLOAD_SECONDS)
    (archive,) = target.parent.glob("*.deb")
    subprocess.run(["dpkg-deb", "--extract", archive, target], check=True, timeout=DOWNLOAD_SECONDS)
