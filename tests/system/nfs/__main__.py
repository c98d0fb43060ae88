"""Export a mounted tree with the kernel's NFS server, and test it with the kernel's client.

`make nfs` runs this on Debian for amd64. The host's kernel may lack NFS, so Debian's kernel runs under qemu
and is both server and client. It takes root only to install qemu and busybox if they are missing.
"""

from __future__ import annotations

import argparse
import compileall
import importlib
import signal
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

import blockstore
from tests.support.bare_debian import stop
from tests.support.paths import ROOT
from tests.system.machines.report import FAILED, PASSED
from tests.system.nfs import checks, clients, guest, other_writer
from tests.system.nfs.server import SNAPSHOT, TREE

SECONDS_MAX = 2_400


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.system.nfs")
    parser.add_argument("--cache", type=Path, default=ROOT / ".cache" / "nfs", help="keep downloads here")
    parser.add_argument("--only", action="append", choices=checks.STAGES, help="run only this stage")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, stop)
    packages = guest.unpack_packages(options.cache.resolve())
    compile_product()
    with tempfile.TemporaryDirectory(prefix="blockstore-nfs-") as directory:
        work = Path(directory)
        create_store(work)
        program = [sys.executable, "-u", "-m", checks.__name__, str(work / "store")]
        command = guest.prepare_boot(packages, work, [*program, *(options.only or checks.STAGES)])
        n_passed, n_failed = count_results(command)
    print(f"{n_passed} passed, {n_failed} failed")
    return bool(n_failed)


def compile_product() -> None:
    """Write the bytecode here, because the guest cannot store it and would compile slowly on every start."""
    for package in ("blockstore", "cli"):
        compileall.compile_dir(ROOT / package, quiet=1)
    importlib.import_module("blockstore_cli.trees.mount")
    importlib.import_module("blockstore.gateway.fuse.server")


def create_store(work: Path) -> None:
    """Create the tree and its snapshot here, which is much faster than in the guest."""
    files = work / "files"
    for disruption in checks.DISRUPTIONS:
        for version in checks.VERSIONS:
            clients.create_files(files / disruption / version)
    for version in checks.VERSIONS:
        other_writer.create_files(files / checks.OTHER_WRITER / version)
    for path in files.rglob("*"):
        path.chmod(0o777)  # the server maps the clients' root to nobody
    with blockstore.open(work / "store") as store:
        tree = store.create_file_tree(TREE)
        tree.copy_in(files, "/")
        tree.chmod("/", 0o777)
        tree.snapshot(SNAPSHOT)


def count_results(command: list[str]) -> tuple[int, int]:
    """Run the guest and return the numbers of passed and failed checks. Ending early is a failure."""
    n_passed = n_failed = 0
    is_finished, began = False, time.monotonic()
    with subprocess.Popen(
        command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True, errors="replace"
    ) as qemu:
        limit = threading.Timer(SECONDS_MAX, qemu.kill)
        limit.start()
        try:
            for line in qemu.stdout:
                print(line, end="", flush=True)
                n_passed += line.startswith(PASSED)
                n_failed += FAILED in line  # a kernel message may precede it
                is_finished |= checks.FINISHED in line
        finally:
            limit.cancel()
            qemu.kill()
    print(f"== the guest ended after {time.monotonic() - began:.0f} s; the limit is {SECONDS_MAX} s")
    return n_passed, n_failed + (not is_finished)


if __name__ == "__main__":
    sys.exit(main())
