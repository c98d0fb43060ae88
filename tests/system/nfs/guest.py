"""A qemu guest that runs one command of this machine under Debian's kernel.

The guest has no disk and no network device. Its root is in memory, and it sees `/usr`, the repository and
Python's packages read-only. The kernel and the NFS programs are unpacked instead of installed, so that no
service starts on the host.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from tests.support.bare_debian import check_root_on_debian, install, run
from tests.support.paths import ROOT

PROGRAMS = {"qemu_system_x86": "qemu-system-x86_64", "busybox_static": "busybox"}
PACKAGES = (
    "nfs-kernel-server", "nfs-common", "rpcbind", "netbase",
    "libevent-core-2.1-7", "libnfsidmap1", "libsqlite3-0", "libtirpc3", "libtirpc-common", "libwrap0",
)  # fmt: skip
MODULES = ("virtio_pci", "9pnet_virtio", "9p", "fuse", "nfsd", "nfsv3", "nfsv4")
MEMORY_MIB = 2048
FILES = {
    "etc/passwd": "root:x:0:0::/:/bin/sh\n_rpc:x:99:99::/:/bin/false\n",
    "etc/hosts": "127.0.0.1 localhost guest\n",
    "var/lib/nfs/etab": "",
    "var/lib/nfs/rmtab": "",
}
LINKS = {"var/run": "/run", "etc/mtab": "/proc/mounts"} | {
    name: f"usr/{name}" for name in ("bin", "sbin", "lib", "lib64")
}


def unpack_packages(cache: Path) -> Path:
    """Return the directory with the unpacked kernel and NFS programs. Download them on first use."""
    unpacked = cache / "packages"
    if not all(map(shutil.which, PROGRAMS.values())) or not (unpacked.exists() or _find_kernel_package()):
        check_root_on_debian()
        install(**PROGRAMS)
    if not unpacked.exists():
        if not (kernel := _find_kernel_package()):
            raise SystemExit("apt offers no linux-image-amd64. This test needs Debian for amd64.")
        partial = cache / "partial"
        shutil.rmtree(partial, ignore_errors=True)
        partial.mkdir(parents=True)
        download = ["apt-get", "download", "-qq", "-o", "APT::Sandbox::User=root", kernel, *PACKAGES]
        subprocess.run(download, cwd=partial, check=True)
        for package in list(partial.glob("*.deb")):
            run("dpkg-deb", "--extract", package, partial)
            package.unlink()
        partial.rename(unpacked)
    return unpacked


def _find_kernel_package() -> str | None:
    output = subprocess.run(["apt-cache", "depends", "linux-image-amd64"], capture_output=True, text=True)
    match = re.search(r"linux-image-\d\S+", output.stdout)
    return match and match[0]


def prepare_boot(packages: Path, work: Path, program: Sequence[str]) -> list[str]:
    """Build the initial file system in `work`, and return the qemu command that runs `program` as root."""
    root = work / "root"
    for name in ("busybox", "modules", "proc", "sys", "dev", "run", "tmp", "etc", "var/lib/nfs"):
        (root / name).mkdir(parents=True)
    for name, text in FILES.items():
        (root / name).write_text(text)
    for name, target in LINKS.items():
        (root / name).symlink_to(target)
    for name in ("netconfig", "services", "protocols", "rpc"):
        shutil.copy(packages / "etc" / name, root / "etc")
    shutil.copy(shutil.which("busybox"), root / "busybox")
    modules = _order_modules(packages)
    for module in modules:
        shutil.copy(module, root / "modules")
    shares = _find_shares(packages, work)
    (root / "init").write_text(_format_init(packages, modules, shares, program))
    (root / "init").chmod(0o755)
    with open(work / "initrd", "wb") as archive:
        names = b"\n".join(os.fsencode(path.relative_to(root)) for path in sorted(root.rglob("*")))
        pack = ["busybox", "cpio", "-o", "-H", "newc"]
        subprocess.run(pack, input=names, stdout=archive, cwd=root, check=True)
    [kernel] = packages.glob("boot/vmlinuz-*")
    command = [
        "setpriv", "--pdeathsig", "KILL", "qemu-system-x86_64", "-accel", "tcg", "-cpu", "max",
        "-m", str(MEMORY_MIB), "-nodefaults", "-display", "none", "-serial", "stdio", "-no-reboot",
        "-kernel", str(kernel), "-initrd", str(work / "initrd"),
        "-append", "console=ttyS0 quiet panic=-1 mitigations=off",
    ]  # fmt: skip
    for index, share in enumerate(shares):
        options = f"mount_tag=share{index},security_model=none,multidevs=remap,readonly=on"
        command += ["-virtfs", f"local,path={share},{options}"]
    return command


def _order_modules(packages: Path) -> list[Path]:
    """Return the files of `MODULES` and their dependencies, in the order in which they can be loaded."""
    files = {path.stem.replace("-", "_"): path for path in packages.rglob("*.ko")}
    ordered: list[Path] = []

    def add(name: str) -> None:
        path = files[name.replace("-", "_")]
        if path not in ordered:
            dependencies = re.search(rb"depends=([\w,-]*)\0", path.read_bytes())[1].decode()
            for dependency in filter(None, dependencies.split(",")):
                add(dependency)
            ordered.append(path)

    for name in MODULES:
        add(name)
    return ordered


def _find_shares(*directories: Path) -> list[Path]:
    """Return the topmost of these directories and of those that Python and the repository need."""
    needed = {*directories, Path("/usr"), ROOT, Path(sys.prefix), Path(sys.base_prefix)}
    needed |= {Path(entry) for entry in sys.path if os.path.isabs(entry) and os.path.isdir(entry)}
    return sorted(path for path in needed if needed.isdisjoint(path.parents))


def _format_init(
    packages: Path, modules: Sequence[Path], shares: Sequence[Path], program: Sequence[str]
) -> str:
    search_path = [
        Path(sys.executable).parent,
        packages / "sbin",
        packages / "usr/sbin",
        "/usr/bin",
        "/busybox",
    ]
    libraries = [packages / "lib/x86_64-linux-gnu", packages / "usr/lib/x86_64-linux-gnu"]
    options = "trans=virtio,msize=512000,cache=loose,ro"
    commands = [
        ["/busybox/busybox", "--install", "-s", "/busybox"],
        ["export", "PATH=/busybox"],
        ["mount", "-t", "proc", "proc", "/proc"],
        ["mount", "-t", "sysfs", "sysfs", "/sys"],
        ["mount", "-t", "devtmpfs", "devtmpfs", "/dev"],
        *(["insmod", f"/modules/{module.name}"] for module in modules),
        ["mkdir", "-p", *map(str, shares)],
        *(["mount", "-t", "9p", "-o", options, f"share{i}", str(path)] for i, path in enumerate(shares)),
        ["ip", "link", "set", "lo", "up"],
        ["hostname", "guest"],
        ["cd", str(ROOT)],
        ["export", "PATH=" + ":".join(map(str, search_path))],
        ["export", "LD_LIBRARY_PATH=" + ":".join(map(str, libraries))],
        program,
        ["/busybox/poweroff", "-n", "-f"],
    ]
    return "#!/busybox/busybox sh\n" + "".join(f"{shlex.join(command)}\n" for command in commands)
