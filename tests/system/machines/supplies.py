"""Download and build everything the machines need. No other part of this test uses an outside network."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.support.bare_debian import bootstrap, install, run
from tests.support.paths import ROOT

PREVIOUS_COMMIT = "f5adc197"
BOOTABLE = "systemd,systemd-sysv,dbus,python3"
"""Packages that any installed Debian adds to the minimal set. Our packages must need no others."""


def gather(supplies: Path) -> None:
    """Create those directories in `supplies` that are missing."""
    install(mmdebstrap="mmdebstrap", systemd_container="systemd-nspawn", iproute2="ip", e2fsprogs="mkfs.ext4")
    makers = {
        "root": make_root,
        "new": build_package,
        "previous": partial(build_released_package, PREVIOUS_COMMIT),
        "prometheus": unpack_prometheus,
    }
    with ThreadPoolExecutor(len(makers)) as pool:
        for making in [pool.submit(make_once, supplies / name, make) for name, make in makers.items()]:
            making.result()


def make_once(folder: Path, make: Callable[[Path], None]) -> None:
    if not folder.exists():
        unfinished = folder.with_suffix(".unfinished")
        shutil.rmtree(unfinished, ignore_errors=True)
        unfinished.mkdir(parents=True)
        make(unfinished)
        unfinished.rename(folder)


def make_root(folder: Path) -> None:
    bootstrap(folder, f"--include={BOOTABLE}")
    run("chroot", folder, "systemctl", "--quiet", "enable", "systemd-networkd")
    (folder / "etc" / "resolv.conf").write_text("")
    (folder / "etc" / "machine-id").write_text("")  # each machine generates its own


def build_package(folder: Path, source: Path = ROOT, *settings: str) -> None:
    settings = ("COMPRESSION=none", *settings)  # xz takes a minute
    run("env", *settings, source / "packaging" / "build-deb", folder)


def build_released_package(commit: str, folder: Path) -> None:
    """Build the released package with its own build script, units and maintainer scripts."""
    with TemporaryDirectory() as source:
        run("git", "-C", ROOT, "archive", f"--output={source}/source.tar", commit)
        run("tar", "--extract", f"--file={source}/source.tar", f"--directory={source}")
        build_package(folder, Path(source), f"PIP={sys.executable} -m pip --quiet")


def unpack_prometheus(folder: Path) -> None:
    """Unpack Prometheus without installing it, which would start a server on the host."""
    run(
        "env",
        f"--chdir={folder}",
        "apt-get",
        "-qq",
        "-o",
        "APT::Sandbox::User=root",
        "download",
        "prometheus",
    )
    (package,) = folder.glob("*.deb")
    run("dpkg-deb", "--extract", package, folder)
